"""When a node hears that its cluster was recovered as another one."""

from __future__ import annotations

import pytest

from lastgood.answers import OtherCluster
from lastgood_server.cluster.consensus.succession import HALT_S, LATELY_S, Succeeded, Succession
from lastgood_server.node.log.commands import CreateSpaceOp, InitCluster, Tick
from tests.unit.node.rig import Rig


class Node:
    def __init__(self) -> None:
        self.rig, self.now_s, self.halted = Rig(), 100.0, list[Succeeded]()
        self.rig.one(InitCluster("games", {"n1": "a"}))
        machine = self.rig.machine
        self.succession = Succession(
            lambda: machine.registry, lambda: machine.serves, lambda: self.now_s, self.halted.append
        )

    def hear(self) -> None:
        self.succession.heard("games-2", "n3", successor=True)

    def later(self, seconds: float) -> None:
        self.now_s += seconds
        self.succession.look()


@pytest.fixture
def node() -> Node:
    return Node()


def test_without_a_change_since_its_start_it_takes_none_and_halts(node: Node) -> None:
    node.rig.one(Tick())
    node.later(HALT_S)
    assert node.succession.halts_for is None
    node.hear()
    assert node.succession.halts_for == "games-2" and not node.halted
    node.later(HALT_S)
    assert "recovered as games-2, which n3 serves" in str(node.halted[0])


def test_in_service_it_goes_on_and_names_the_other(node: Node) -> None:
    node.rig.one(CreateSpaceOp("room"))
    node.hear()
    node.later(HALT_S)
    assert node.succession.halts_for is None and not node.halted
    assert node.succession.relatives() == [OtherCluster("games-2", True, ["n3"])]
    node.later(LATELY_S)
    assert node.succession.relatives() == [], "it has gone"


def test_a_member_that_is_started_again_hears_from_others_that_they_serve(node: Node) -> None:
    node.hear()
    node.succession.vouched()
    assert node.succession.halts_for is None
    node.later(HALT_S)
    node.hear()
    node.later(HALT_S)
    assert not node.halted


def test_a_successor_halts_for_nobody(node: Node) -> None:
    node.succession.heard("games-0", "n1", successor=False)
    node.later(HALT_S)
    assert not node.halted and node.succession.relatives() == [OtherCluster("games-0", False, ["n1"])]

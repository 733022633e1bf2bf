"""Who may belong to a cluster of which level, when the leader raises it, and what an old build does that meets it."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from lastgood_server.cluster.consensus.replica import Levels, Replica
from lastgood_server.node.log.commands import RaiseLevel, Tick, decode_command, encode_command
from lastgood_server.node.log.levels import FIRST, LEVEL, Build, NewerLevel, require_level
from tests.unit.cluster.consensus.solo import Solo

SECOND, THIRD = Build(2, "0.2.0"), Build(3, "0.3.0")


class Leader:
    """As much of a replica as the levels look at."""

    def __init__(self, levels: Levels) -> None:
        self.levels, self.role, self.accepting_writes = levels, "leader", True
        self.here = {"b": True, "c": True}
        self.core = SimpleNamespace(wall_ms=lambda: 7)
        self.proposed: list[tuple[Build, Any]] = []

    def peers(self) -> list[Any]:
        return [SimpleNamespace(id=name, reachable=here) for name, here in self.here.items()]

    def propose(self, raw: bytes, done: Any) -> None:
        (operation,) = decode_command(raw).operations
        assert isinstance(operation, RaiseLevel)
        self.proposed.append((operation.build, done))

    def look(self) -> list[Build]:
        self.levels.look(self)  # type: ignore[arg-type]
        return [build for build, _ in self.proposed]


def test_the_leader_raises_it_when_all_are_there_and_can_do_more() -> None:
    state = [FIRST]
    leader = Leader(levels := Levels(THIRD, lambda: state[0]))
    assert leader.look() == [], "nobody has told yet"
    assert levels.meet("b", SECOND, FIRST) is None
    assert leader.look() == [], "c may be of any release"
    levels.meet("c", THIRD, FIRST)
    for name in ("b", "c"):
        leader.here[name] = False
        assert leader.look() == [], "whoever is away may come back as another build"
        leader.here[name] = True
    leader.role = "follower"
    assert leader.look() == []
    leader.role = "leader"
    assert leader.look() == leader.look() == [SECOND], "one at a time"
    assert levels.needed == SECOND, "nobody who can't do it joins meanwhile"
    leader.proposed[0][1](None)
    assert leader.look() == [SECOND, SECOND], "the outcome was another one than hoped for"
    state[0] = SECOND
    leader.proposed[1][1](None)
    assert leader.look() == [SECOND, SECOND]
    levels.meet("b", THIRD, SECOND)
    assert leader.look()[2:] == [THIRD]


def test_the_command_that_opens_a_cluster_raises_its_level_to_what_all_can_do() -> None:
    leader = Leader(levels := Levels(THIRD))
    replica: Any = SimpleNamespace(config=SimpleNamespace(levels=levels), peers=leader.peers, _wall_ms=lambda: 7)
    levels.meet("b", THIRD, FIRST)
    assert list(decode_command(Replica.open_command(replica)).operations) == [Tick()], "c may be of any release"
    levels.meet("c", SECOND, FIRST)
    assert list(decode_command(Replica.open_command(replica)).operations) == [RaiseLevel(SECOND)]


def test_who_cannot_do_the_level_is_told_why() -> None:
    levels = Levels(THIRD, lambda: SECOND)
    assert levels.meet("b", SECOND, FIRST) is None
    found = levels.meet("c", FIRST, FIRST)
    assert found == "the cluster's feature level is 2, c can do 1: install lastgood >= 0.2.0"


def test_what_a_higher_level_waits_for() -> None:
    levels = Levels(SECOND, lambda: SECOND)
    levels.meet("b", THIRD, SECOND)
    levels.meet("d", SECOND, SECOND)
    levels.meet("e", SECOND._replace(release="0.1.9"), SECOND)
    found = levels.lacking(3, "a", ["b", "c", "d", "e"])
    assert found == ["a has level_max = 2", "c runs a release before 0.2.0", "d has level_max = 2", "e runs 0.1.9"]
    assert levels.lacking(2, "a", ["b"]) == []


def test_the_way_back_is_not_given_up() -> None:
    """A node whose `level_max` is too low for its cluster must not be told to remove it."""
    with pytest.raises(NewerLevel, match="this build supports only 1: set level_max = 2"):
        require_level(SECOND, FIRST)


def test_a_build_that_hears_of_a_newer_cluster_ends() -> None:
    ended: list[NewerLevel] = []
    levels = Levels(SECOND, lambda: SECOND, ended.append)
    newer = Build(LEVEL + 1, "9.0.0")
    assert levels.meet("b", newer, SECOND) is None and not ended
    assert levels.meet("b", newer, newer)
    said = f"the cluster's feature level is {LEVEL + 1}, but this build supports only 2: install lastgood >= 9.0.0"
    assert str(ended[0]) == said


def test_an_old_build_does_not_pass_by_a_raise_in_its_journal() -> None:
    raising = encode_command([RaiseLevel(SECOND)], stamp_ms=0, wall_ms=0)
    solo = Solo(build=SECOND)
    solo.append("b", 1, (1, 0), [(raising, 2, 1)], 1)
    solo.restart()
    solo.settings = Solo(build=FIRST).settings
    with pytest.raises(NewerLevel):
        solo.restart()
    with pytest.raises(NewerLevel):
        Solo(build=FIRST).append("b", 1, (1, 0), [(raising, 2, 1)], 1)

"""The leader makes the transaction of a usual save directly. It must be the one that the service would make."""

from itertools import product

import msgspec
import pytest

from lastgood.api.operation import Author
from lastgood_server.chaos.sim.cluster.older_copy import _ask
from lastgood_server.chaos.sim.cluster.scenario import Scenario
from lastgood_server.chaos.sim.cluster.world import World
from lastgood_server.cluster.service.saved.states import States
from lastgood_server.cluster.service.writing.writes import Writes

pytestmark = pytest.mark.promise(of="retries")


def played(monkeypatch, put_usual):
    """Returns the transactions and answers of saves with each combination of conditions."""
    seen, submit = [], Writes.submit_tx

    def noting(self, tx, *rest):
        seen.append(msgspec.msgpack.encode(tx))
        submit(self, tx, *rest)

    with monkeypatch.context() as patches, World(Scenario(node_count=1), 1) as world:
        patches.setattr(Writes, "submit_tx", noting)
        patches.setattr(States, "_put_usual", put_usual)
        world.start()
        node, lvc = world.nodes["n1"], 0
        while getattr(_ask(world, node, "putSpace", space="room"), "status", 0) != 201:
            world.run(0.1)
        for number, (behind, epoch, has_key) in enumerate(product((None, 0, 1), (None, 1, 9), (False, True))):
            answer = _ask(
                world, node, "putState", space="room", data=b'{"gold":%d}' % 7**number, epoch=epoch, tx_id=f"t{number}",
                if_match=None if behind is None else f'"1-1-{lvc - behind}"', author=Author(None, "game", ""),
                idempotency_key=f"k{number}" if has_key else None,
            )  # fmt: skip
            lvc += answer.status == 200
            seen.append(answer.status)
    return seen


def test_both_ways_make_the_same_transactions(monkeypatch):
    taken, put_usual = [], States._put_usual
    direct = played(monkeypatch, lambda *given: taken.append(put_usual(*given)) or taken[-1])
    assert direct == played(monkeypatch, lambda *_: False)
    assert sum(taken) >= 16 and direct.count(200) == 8 and {409, 412} <= set(direct)

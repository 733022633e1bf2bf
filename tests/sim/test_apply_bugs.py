"""After a bug in apply halts one, two or all nodes, `lastgood skip` recovers the cluster and its acknowledged
writes.
"""

from typing import Any

import pytest

from lastgood_server.chaos.sim.cluster.apply_bugs import run_apply_bug
from lastgood_server.chaos.sim.cluster.patches import Patches
from lastgood_server.cluster.service.peers.skips import SkipCoordinator
from lastgood_server.node.state.idempotency import IdempotencyBook
from tests.tiers import slow_after


@pytest.mark.promise(of="detection")
@pytest.mark.parametrize("at_deadline", [False, True], ids=["write", "deadline"])
@pytest.mark.parametrize("faulty", [1, 2, 3])
@pytest.mark.parametrize("seed", slow_after(1, range(6)))
def test_skip_or_transfer_recovers_halted_nodes(seed: int, faulty: int, at_deadline: bool) -> None:
    ways = {1: ("copy",), 2: ("copy", "skip without"), 3: ("skip", "skip without")}[faulty]
    assert run_apply_bug(seed, faulty, at_deadline=at_deadline) in ways


def _asks_nobody(patches: Patches) -> None:
    async def nothing_applied(self: SkipCoordinator, peer: str) -> int:
        return 0

    patches.set(SkipCoordinator, "_fetch_applied_index", nothing_applied)
    patches.set(SkipCoordinator, "_require_all_halted", lambda *_: None)


def _forgets_refusals(patches: Patches) -> None:
    def store(self: IdempotencyBook, ident: Any, result: Any, now_ms: int, author: Any) -> None:
        if type(result).__name__ != "Refusal":
            before(self, ident, result, now_ms, author)

    before = patches.set(IdempotencyBook, "store", store)


def _tells_no_new_node(patches: Patches) -> None:
    before = patches.set(SkipCoordinator, "on_link", lambda self, peer: None if peer == "n9" else before(self, peer))


@pytest.mark.parametrize(
    ("plant", "faulty", "found"),
    [(_asks_nobody, 2, "has lost the writes"), (_forgets_refusals, 3, "one skip"), (_tells_no_new_node, 3, "new node")],
)
def test_planted_bug_in_skip_is_detected(plant: Any, faulty: int, found: str) -> None:
    with Patches() as patches:
        plant(patches)
        assert any(found in run_apply_bug(seed, faulty) for seed in range(20))

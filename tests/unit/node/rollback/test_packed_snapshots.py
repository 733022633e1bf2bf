"""Applying a bulk snapshot to a packed space has the same result as unpacking the space first."""

from random import Random

import pytest

from lastgood_server.node.log.commands import (
    AbortUpdateOp,
    ConfirmUpdateOp,
    CreateSpaceOp,
    OpenUpdateOp,
    RollbackOp,
    RollbackSpacesOp,
    TakeSnapshotsOp,
    Tx,
)
from lastgood_server.node.log.limits import StateLimits
from lastgood_server.node.rollback.catch_up import CatchUp
from lastgood_server.node.state.audit import space_digest
from lastgood_server.node.state.packed_batches import stored_images
from tests.tiers import slow_after
from tests.unit.node.durable import DurableNode, everything

POLICIES = {
    "a-plain": {},
    "a-short": {"ring": 1, "labelled": 2, "undo_bytes": 0},
    "a-long": {"ring": 100, "labelled": 100},  # outgrows a row
    "b-timed": {"ttl_s": 20, "interval_s": 50},
    "b-empty": {"ring": 2, "undo_bytes": 0},
}


def some_operation(rng: Random, updates: list[int]):
    name, prefix, chance = rng.choice([*POLICIES]), rng.choice(["", "a-", "b-"]), rng.random()
    if chance < 0.65:
        offset = rng.choice([0, 0, 0, 5_000, 1 << 20]) if name == "a-plain" else 0
        return Tx(name, [(offset, memoryview(rng.randbytes(90)))])
    if chance < 0.9:
        label, kind = rng.choice([None, "one", f"v{rng.randrange(30)}"]), rng.choice(["auto", "full"])
        ttl_ms, pin = rng.choice([None, None, 9_000]), rng.choice([None] * 9 + ["keep"])
        return TakeSnapshotsOp(prefix=prefix, label=label, kind=kind, ttl_ms=ttl_ms, pin=pin)
    if updates:
        return rng.choice([ConfirmUpdateOp, ConfirmUpdateOp, AbortUpdateOp])(updates[0])
    rare = [RollbackOp("a-short", snapshot="@one"), RollbackSpacesOp("@one", "b-")]
    return rng.choice([OpenUpdateOp("deploy", 60_000, prefix=prefix)] * 4 + rare)


def facts(node: DurableNode):
    """Packs all spaces, and returns their digests and the number of snapshots."""
    registry = node.machine.registry
    for uid in [*registry.spaces.fully_unpacked]:
        registry.spaces.try_evict(uid)
    images = stored_images(node.machine.freeze(whole=True).spaces)
    return {uid: space_digest(image, registry.level) for uid, image in images.items()}, registry.spaces.snapshots


def used_slots(node: DurableNode) -> int:
    node.machine.freeze().replaced.clear()
    (heap,) = node.machine.registry.heaps.heaps.values()
    heap.collect()
    return heap.used_slots


@pytest.mark.parametrize("seed", slow_after(1, range(5)))
def test_packed_and_unpacked_paths_produce_the_same_state(tmp_path, monkeypatch, seed):
    rng, followed, follow_packed = Random(seed), list[bool](), CatchUp.try_apply_pending_packed
    short, long = (DurableNode(str(tmp_path / one), [], limits=StateLimits(update_spaces_max=0)) for one in "sl")

    def on_one_node(self, space, name):
        followed.append(self._registry is short.machine.registry and follow_packed(self, space, name))
        return followed[-1]

    monkeypatch.setattr(CatchUp, "try_apply_pending_packed", on_one_node)
    for node in (short, long):
        node.apply(*[CreateSpaceOp(name, policy=policy) for name, policy in POLICIES.items()], now_ms=0)
    for now_ms in range(0, 250_000, 500):
        operation = some_operation(rng, [*long.machine.registry.updates.open])
        assert short.apply(operation, now_ms=now_ms) == long.apply(operation, now_ms=now_ms)
        if rng.random() < 0.5:
            assert facts(short) == facts(long)
    assert everything(short) == everything(long)
    assert used_slots(short) == used_slots(long)
    assert sum(followed) > 30

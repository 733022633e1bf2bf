"""A direct read of a small space matches a pinned read, even if it is packed or has pending bulk operations."""

import pytest

from lastgood_server.node.log.commands import CreateSpaceOp, RollbackSpacesOp, TakeSnapshotsOp, Tx
from lastgood_server.node.reads.pinned import SmallSpace, peek_live, pin_live, pin_snapshot
from lastgood_server.node.reads.small_spaces import read_small, read_small_snapshot
from tests.unit.node.rig import Rig

NAMES = [f"room-{number}" for number in range(1_100)]  # so many that operations on all of them are bulk ones


@pytest.mark.parametrize("packed", [False, True])
def test_small_read_matches_the_pinned_version(packed):
    rig = Rig()
    rig.apply(*map(CreateSpaceOp, NAMES))
    registry, names = rig.machine.registry, NAMES[-5:]
    empty, hole, large, kept, changed = names

    def pack() -> None:
        for _ in range(len(NAMES) if packed else 0):
            registry.spaces.pack_oldest()

    def snapshots_read(ref: str) -> list[str]:
        pack()
        found = {name: one for name in names if (one := read_small_snapshot(registry, name, ref)) is not None}
        for name, (small, root) in found.items():
            pinned = pin_snapshot(registry, name, ref)
            assert small == SmallSpace(pinned.read(0, pinned.size), pinned.uid, pinned.epoch, pinned.lvc)
            assert root == rig.root(pinned.uid, pinned.snapshot.id)
        return list(found)

    def those_read() -> list[str]:
        pack()
        found = {name: read_small(registry, name) for name in names}
        seen = {name: (one := peek_live(registry, name), one.read(0, one.size)) for name in names}
        assert (registry.spaces.packed(registry.spaces.uids[kept]) is not None) == packed
        for name, small in found.items():
            pinned = pin_live(registry, name, freeze=True)
            one, content = seen[name]
            assert (content, one.epoch, one.lvc) == (pinned.read(0, pinned.size), pinned.epoch, pinned.lvc)
            assert small in (None, SmallSpace(pinned.read(0, pinned.size), pinned.uid, pinned.epoch, pinned.lvc))
        return [name for name in names if found[name] is not None]

    rig.apply(Tx(hole, [], size=9), Tx(large, [(4096, b"x")]), Tx(kept, [(0, b"kept")]), Tx(changed, [(0, b"good")]))
    assert those_read() == [empty, hole, kept, changed] and read_small(registry, "nobody") is None
    rig.one(TakeSnapshotsOp(prefix="room-", label="good"))
    rig.one(Tx(changed, [(0, b"bad")]))
    assert those_read() == [empty, hole, kept, changed]
    assert snapshots_read("@good") == [empty, hole, kept, changed]
    assert (snapshots_read("1"), snapshots_read("@other")) == ([changed], [])
    rig.one(RollbackSpacesOp("@good", "room-"))
    assert snapshots_read("@good") == []
    assert those_read() == [empty, hole, kept]
    assert read_small(registry, kept).epoch > registry.spaces.uids[changed]


def test_write_after_an_immediate_read_copies_no_page():
    rig = Rig()
    rig.apply(CreateSpaceOp("large"), Tx("large", [(0, b"x" * 9_000)]))
    registry = rig.machine.registry
    slots = peek_live(registry, "large").leaves[0].slots.tolist()
    rig.one(Tx("large", [(5_000, b"y")]))
    assert peek_live(registry, "large").leaves[0].slots.tolist() == slots
    assert peek_live(registry, "nobody").code == "not_found"

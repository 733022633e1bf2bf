"""Before an entry is journalled, all disk space that it needs is counted, so that a full disk halts no node."""

from types import SimpleNamespace
from typing import Any

import pytest

from lastgood_server.node.apply.disk_reserve import STAGED_HEADROOM_BYTES, DiskReserve
from lastgood_server.node.log.commands import (
    ROLLBACK_STAGING_PREFIX,
    CreateSpaceOp,
    DeleteSpaceOp,
    LogOperation,
    RecallSpacesOp,
    RollbackOp,
    RollbackTargetState,
    StagePart,
    Tx,
    encode_command,
    needs_disk_space,
)
from lastgood_server.node.rollback.undo_records import slots_to_undo
from lastgood_server.node.state.space_cache import Spaces
from tests.unit.node.rig import Rig

SPARE = 1000
BLOCK = memoryview(bytes(100_000))


def reserve(free: int) -> DiskReserve:
    registry: Any = SimpleNamespace(
        heaps=SimpleNamespace(heaps={}),
        by_name={},
        covered_deletions={},
        spaces=Spaces(),
        stages=SimpleNamespace(stages={}),
        restored_bytes=0,
    )
    disk: Any = SimpleNamespace(free_bytes=lambda folder: free)
    return DiskReserve(registry, disk, "folder", spare_bytes=SPARE)


def raw(operation: LogOperation) -> bytes:
    return encode_command([operation], stamp_ms=0, wall_ms=0)


@pytest.mark.parametrize(
    ("operation", "least"),
    [(StagePart("s", 0, [(0, BLOCK)]), 100_000), (Tx("a", [(0, BLOCK)]), 300_000)],
    ids=["a staged part is journalled", "a transaction goes to journal, undo log and heap"],
)
def test_estimate_includes_journal_bytes(operation: LogOperation, least: int) -> None:
    assert not reserve(least).can_accept(raw(operation))
    assert reserve(least + 20_000).can_accept(raw(operation))


def test_delete_is_accepted_on_a_full_disk() -> None:
    assert reserve(0).can_accept(raw(DeleteSpaceOp("a")))


def going_back(room: DiskReserve, pages: int) -> Any:
    """A space that changed one of its pages in each transaction since LVC 0."""
    slots = {"free_slots": 2, "used_slots": pages, "slots_left": 1 << 20, "slots_max": 1 << 20}
    heap = SimpleNamespace(**slots, page_size=4096, collect=lambda wanted: None)
    window = SimpleNamespace(pages_since=lambda lvc: pages - lvc, retained={}, bytes_retained_by=None)
    table = SimpleNamespace(leaves=dict.fromkeys(range(pages)))
    registry: Any = room.registry
    registry.by_name["a"] = SimpleNamespace(
        heap=heap, window=window, table=table, max_pages=1 << 20, page_size=4096, pages=pages
    )  # fmt: skip
    registry.heaps.heaps[4096] = heap
    return registry


@pytest.mark.parametrize(
    ("free", "ballast", "fits"), [(0, 0, False), (40_000, 0, False), (50_000, 0, True), (0, 100_000, True)]
)
def test_rollback_needs_disk_space_for_copied_pages(free: int, ballast: int, fits: bool) -> None:
    room = reserve(free)
    going_back(room, pages=13).heaps.held_bytes = lambda: ballast
    assert room.can_accept(raw(RollbackOp("a", to_lvc=0))) is fits
    assert room.can_accept(raw(RollbackOp("a", to_lvc=12))), "what fits the free slots takes nothing"
    assert room.can_accept(raw(RollbackOp("a", snapshot="1"))), "leaves are swapped, nothing is copied"


@pytest.mark.parametrize(
    "operation",
    [
        RecallSpacesOp(1, [RollbackTargetState(1, 2, 1, 100_000, [(0, BLOCK)])]),
        StagePart(f"{ROLLBACK_STAGING_PREFIX}1", 0, [(0, BLOCK)]),
        Tx(f"{ROLLBACK_STAGING_PREFIX}1", [(0, BLOCK)]),
    ],
    ids=["many spaces", "a part of a large one", "a space from the archive"],
)
def test_older_states_for_a_rollback_may_use_the_ballast(operation: LogOperation) -> None:
    room = reserve(0)
    room.registry.by_uid = {}
    room.registry.heaps.held_bytes = lambda: 600_000
    assert not needs_disk_space(operation) and room.can_accept(raw(operation))
    assert not room.can_accept(raw(Tx("a", [(0, BLOCK)]))), "a write has only what is free"
    room.registry.heaps.held_bytes = lambda: 100_000
    assert not room.can_accept(raw(operation))


def test_large_rollback_is_estimated_despite_ample_free_space() -> None:
    """It was let through on 256 MiB, and then ended every node that had to apply it."""
    pages = 2 * STAGED_HEADROOM_BYTES // 4096
    for free, fits in [(STAGED_HEADROOM_BYTES + 100_000, False), (2 * STAGED_HEADROOM_BYTES + 100_000, True)]:
        room = reserve(free)
        going_back(room, pages).heaps.held_bytes = lambda: 0
        assert room.can_accept(raw(RollbackOp("a", to_lvc=0))) is fits
        assert room.can_accept(raw(Tx("a", [(0, memoryview(b"x"))])))


def test_large_rollback_is_estimated_when_equal_pages_share_a_slot() -> None:
    """As they do after an install: so few slots were in use that any room seemed to be enough."""
    pages = 3 * STAGED_HEADROOM_BYTES // 4096
    room = reserve(2 * STAGED_HEADROOM_BYTES)
    registry = going_back(room, pages)
    registry.heaps.held_bytes = lambda: 0
    registry.heaps.heaps[4096].used_slots = 1
    registry.restored_bytes = pages * 4096
    assert not room.can_accept(raw(RollbackOp("a", to_lvc=0)))


def test_rollbacks_of_one_entry_do_not_share_the_free_slots() -> None:
    room = reserve(0)
    going_back(room, pages=1).heaps.held_bytes = lambda: 0
    back = RollbackOp("a", to_lvc=0)
    assert room.can_accept(encode_command([back], stamp_ms=0, wall_ms=0))
    assert not room.can_accept(encode_command([back, back], stamp_ms=0, wall_ms=0))


def test_a_page_that_changed_a_thousand_times_is_copied_once() -> None:
    """Going back, or only reading what was, took a thousand pages of the disk for good."""
    rig = Rig()
    rig.one(CreateSpaceOp("a", page_size=65536))
    for _ in range(10):
        rig.apply(*[Tx("a", [(0, memoryview(b"x"))])] * 100)
    space = rig.machine.registry.by_name["a"]
    space.heap.collect()
    slots = space.heap.slots
    assert slots_to_undo(space, 10) <= 3
    assert rig.bytes_of("a", at_lvc=10) == b"x"
    assert rig.one(RollbackOp("a", to_lvc=10)).to_lvc == 10
    assert space.heap.slots == slots


def test_exhausted_heap_address_space_refuses_writes_before_apply() -> None:
    """At 128 GiB all nodes met the same entry, ended, and ended again at each start."""
    rig = Rig(address_bytes=1 << 22)
    rig.one(CreateSpaceOp("a"))
    written = 0
    while rig.machine.can_accept(raw(Tx("a", [(written * 4096, memoryview(b"x" * 4096))]))):
        rig.one(Tx("a", [(written * 4096, memoryview(b"x" * 4096))]))
        written += 1
    assert 800 < written < 1024
    assert rig.machine.can_accept(raw(DeleteSpaceOp("a")))
    rig.one(DeleteSpaceOp("a"))
    assert rig.machine.can_accept(raw(Tx("b", [(0, memoryview(b"x"))]))), "its slots are used again"

"""Packed spaces: a small, idle space as one row of bytes, in memory and in the checkpoint.

A row has everything that an image has (node/state/image.py) and is unpacked when the space is needed. The fields that
writes change are apart from the rest, so a write unpacks only those (node/state/partly_unpacked.py). Spaces with more
than a few pages, snapshots or undo records are not packed: they are as large as their objects anyway.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import lru_cache
from itertools import islice, zip_longest
from struct import Struct as Layout
from struct import error as layout_error
from typing import Any, Final, NamedTuple, TypeAlias

import msgspec
import numpy as np
import numpy.typing as npt
from msgspec import UNSET
from msgspec.structs import asdict, replace

from lastgood_server.node.log.results import BasicPolicy, PolicyRecord, SnapshotInfo
from lastgood_server.node.pages.digest import DIGEST_BYTES, absent_digests, domain, leaf_digest
from lastgood_server.node.pages.heap import U8, U32, Heap
from lastgood_server.node.pages.page_table import Leaf, Leaves, Small, few_entries
from lastgood_server.node.state.image import (
    Before,
    Gone,
    KeptPolicy,
    LastChange,
    PastRollback,
    RemovedLabel,
    SnapshotImage,
    SnapshotMeta,
    SpaceImage,
    SpaceMeta,
    WindowImage,
    extended,
)
from lastgood_server.node.state.roots import page_digests_in
from lastgood_server.node.state.space import SnapshotState, SpaceState
from lastgood_server.node.tables.bulk import Absences
from lastgood_server.node.tables.log_clock import Stamp
from lastgood_server.node.undo.record import Context
from lastgood_server.node.undo.window import ENTRIES, ENTRY, WEIGHTS, Entry, UndoWindow, columns_of
from lastgood_server.wal.checks import Corrupt, invariant

# Versions of a row, which also distinguish it from a msgpack array.
PLAIN: Final = 1
STAMPED: Final = 2  # its lasting part ends with STAMP
PACKED_VERSIONS: Final = bytes((PLAIN, STAMPED))

LEAVES_MAX: Final = 64  # of the live state, snapshots and undo records together
# So many undo records are written again with each change of the space. That is still cheaper than rows of its own for
# leaves, snapshots and new records.
RECORDS_FEW: Final = 1_024
RECORDS_MAX: Final = 4_096  # written once, when the space has become idle

Table: TypeAlias = tuple[tuple[int, bytes], ...]  # leaf number, versions and marks of its first entries


class Row(msgspec.Struct, gc=False):
    """Fields at fixed places in the row of a packed space. From `page_shift` on they are the same on all nodes, byte by
    byte."""

    version: int
    is_special: int  # whether recovery has to look into the row
    retains: int  # whether undo records retain pages
    snapshots: int
    live: int  # entries of the leaves of the live state
    taken: int  # of those of snapshots
    retained: int  # of those that undo records retain
    lasting_bytes: int
    retained_bytes: int  # bytes that the undo window counts for retained pages
    counted: int  # bytes that it counts in all
    page_shift: int  # log2 of the page size
    leaves: int  # of the live state
    records: int
    first_lvc: int
    pages: int
    interval: int
    baseline_interval: int
    chain: int
    max_pages: int
    uid: int
    epoch: int
    lvc: int
    size: int
    log_seq: int
    seen: int
    last_snapshot: int
    baseline: int
    dirty_pages: int
    baseline_dirty_pages: int
    transactions: int


HEAD: Final = Layout("<BBBBHHHIQQ")
ROW: Final = Layout(f"{HEAD.format}BBIQIIIIQQQQQQQQQQQQ")
invariant((HEAD.size, ROW.size) == (30, 156), "docs/format.md, table packed space", head=HEAD.size, row=ROW.size)
LEAF: Final = Layout("<IB")  # number and entries; their versions and marks follow
SLOT: Final = Layout("<I")
SLOT_BYTES: Final = SLOT.size
FACTS_BYTES: Final = 12  # of an entry: its version and its mark
FACTS_A_SLOT: Final = FACTS_BYTES // SLOT_BYTES
LASTING: Final = Layout("<BB")  # bytes of the name, and of the policy
STAMP: Final = Layout("<QQQ")  # a `LastChange`; small writes replace it


class _Look(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """Immutable fields that listings need."""

    created_ms: int
    forked_from: tuple[str, str] | None
    interval_due_ms: int | None
    snapshot_seq: int
    snapshot_lvc: int
    removed: tuple[RemovedLabel, ...]
    taken: tuple[tuple[int, int], ...]
    gone: Gone | None
    away: Absences


class _Lasting(_Look, array_like=True, frozen=True, gc=False):
    """All immutable fields except the name and the policy. `tables` are those of the snapshots."""

    tables: tuple[Table, ...]
    snapshots: tuple[SnapshotMeta, ...]  # without roots


class _WithRollbacks(_Lasting, array_like=True, frozen=True, gc=False):
    """The same for a space that remembers rollbacks. All rows are decoded as this."""

    rollbacks: tuple[PastRollback, ...] = ()


class _Rest(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """Fields at the end of the row, which differ between nodes. `retained`: LVCs of undo records, with the tables that
    they retain."""

    roots: tuple[bytes | None, ...]  # of the snapshots; none at all where no root is known
    retained: tuple[tuple[int, Table], ...]


_PRESENT: Final = Layout(f"<{ROW.format[len(HEAD.format) :]}")
_ROWS: Final = np.dtype(
    {
        "names": list(Row.__struct_fields__),
        "formats": [{"B": "u1", "H": "<u2", "I": "<u4", "Q": "<u8"}[code] for code in ROW.format[1:]],
        "offsets": [Layout(ROW.format[: at + 1]).size for at in range(len(Row.__struct_fields__))],
        "itemsize": ROW.size,
    }
)
_ROW_BYTES, _LEAF_BYTES, _ENTRY_BYTES = ROW.size, LEAF.size, ENTRY.size
_unpack_row: Final = ROW.unpack_from
_encode: Final = msgspec.msgpack.Encoder().encode
_decode: Final = msgspec.msgpack.Decoder().decode
_lasting: Final = msgspec.msgpack.Decoder(_WithRollbacks).decode
_rest: Final = msgspec.msgpack.Decoder(_Rest).decode
_look: Final = msgspec.msgpack.Decoder(_Look).decode
ROWS_TOGETHER: Final = 16_384  # rows processed by one NumPy step


class Brief(msgspec.Struct, frozen=True, gc=False):
    """Facts of a packed space for bulk rollbacks and for pinning it, named as in `SpaceState`."""

    name: str
    uid: int
    created_ms: int
    epoch: int
    lvc: int
    size: int
    log_seq: int
    gone: Gone | None
    seen: int
    taken: tuple[tuple[int, int], ...]
    away: Absences
    snapshots: dict[int, SnapshotMeta]
    rollbacks: tuple[PastRollback, ...]
    changed: Stamp | None


class Due(NamedTuple):
    """Timers of a space. `snapshots`: for each that expires, when, and its id."""

    uid: int
    interval_ms: int | None
    gone: Gone | None
    away: Absences
    snapshots: list[tuple[int, int]]


class Packed(msgspec.Struct, eq=False, gc=False):
    """One packed space, immutable. Refers to the slots of its pages like a leaf, and releases them when it is freed."""

    heap: Heap
    raw: bytes
    digest: bytes | None = None  # cached from the first request until a checkpoint has stored it

    @property
    def row(self) -> Row:
        return Row(*_unpack_row(self.raw))

    @property
    def slots(self) -> bytes:
        """One u32 for each entry, 0 = absent."""
        raw = self.raw
        row = Row(*_unpack_row(raw))
        at = slots_at(row)
        stop = at + SLOT_BYTES * row.live
        others = row.taken + row.retained
        if not others:
            return raw[at:stop]
        others_at = stop + _ENTRY_BYTES * row.records + row.lasting_bytes
        return raw[at:stop] + raw[others_at : others_at + SLOT_BYTES * others]

    @property
    def is_special(self) -> bool:
        """Whether recovery has to look into the row, because the space has a timer or was deleted once."""
        return self.raw[1] != 0

    @property
    def name(self) -> str:
        at = lasting_at(self.row)
        return self.raw[at + LASTING.size : at + LASTING.size + self.raw[at]].decode()

    def look(self) -> tuple[SpaceMeta, int]:
        """Returns the space's facts and the first LVC of its undo window. Takes a tenth of the time of unpacking it."""
        row = self.row
        (name, lasting), policy = lasting_of(self.raw, row), policy_at(self.raw, lasting_at(row))
        return _meta_of(row, name, policy, _look(lasting)), row.first_lvc

    def brief(self, written: SpaceState | None = None) -> Brief:
        """Returns its facts without unpacking it, which would take twenty times as long. `written`: the space after
        further small writes."""
        row = self.row
        name, rest = lasting_of(self.raw, row)
        lasting, now, last = _lasting(rest), written or row, written.changed if written else stamp_of(self.raw, row)
        return Brief(
            name, row.uid, lasting.created_ms, row.epoch, now.lvc, now.size, now.log_seq, lasting.gone, row.seen,
            lasting.taken, lasting.away, {one.facts.id: one for one in lasting.snapshots}, lasting.rollbacks,
            last and last[:2],
        )  # fmt: skip

    def snapshot(self, ref: str) -> tuple[SnapshotInfo, int] | None:
        """Returns the facts of the snapshot with that id or `@label`, and the slot of its page 0."""
        raw, row = self.raw, self.row
        lasting, found = _lasting(lasting_of(raw, row)[1]), None
        at = lasting_at(row) + row.lasting_bytes
        for meta, table in zip(lasting.snapshots, lasting.tables, strict=True):
            if meta.facts.label == ref[1:] if ref.startswith("@") else str(meta.facts.id) == ref:
                found = meta.facts, SLOT.unpack_from(raw, at)[0] if table and not table[0][0] else 0
            for _, said in table:
                at += len(said) // FACTS_A_SLOT
        return found

    def is_plainly_at(self, lvc: int, seen: int) -> bool:
        """Tells whether the space is at that LVC and has followed bulk operation `seen`. May be false for one that has
        timers or was deleted once."""
        row = Row(*_unpack_row(self.raw))
        return not row.is_special and row.lvc == lvc and row.seen == seen

    def leaves(self) -> Leaves:
        """Returns the page table of the live state, for readers."""
        raw, row = self.raw, self.row
        leaves: Leaves = {}
        at = slots_at(row)
        for number, said in _live_of(raw, row):
            after = at + len(said) // FACTS_A_SLOT
            leaves[number] = Borrowed(self, raw[at:after], said)
            at = after
        return leaves

    def first_slot(self, row: Row) -> int:
        """Returns the slot of page 0 of the live state, 0 if it is absent. `row`: its own."""
        number, entries = LEAF.unpack_from(self.raw, ROW.size) if row.leaves else (0, 0)
        return SLOT.unpack_from(self.raw, slots_at(row))[0] if entries and not number else 0

    def window(self) -> UndoWindow:
        """Returns the undo window, for readers. It tells which records retain pages, but does not have these pages."""
        raw, row = self.raw, self.row
        entries, last = raw[slots_at(row) + SLOT_BYTES * row.live : lasting_at(row)], stamp_of(raw, row)
        window = UndoWindow(row.uid, row.first_lvc, entries, row.counted, last[2] if last else 0)
        for lvc, _ in _rest_of(raw, row).retained if row.retains else ():
            window.retain(lvc, {})
        return window

    def entry(self, lvc: int) -> Entry | None:
        """Returns the entry of that LVC in the undo window, if there is one."""
        row = self.row
        if not 0 <= lvc - row.first_lvc < row.records:
            return None
        at = slots_at(row) + SLOT_BYTES * row.live + _ENTRY_BYTES * (lvc - row.first_lvc)
        return Entry._make(ENTRY.unpack_from(self.raw, at))

    def due(self) -> Due:
        """Returns what is due for the space: its next snapshot, snapshots that expire, its removal."""
        row = self.row
        lasting = _lasting(lasting_of(self.raw, row)[1])
        snapshots = [(one.due_ms, one.facts.id) for one in lasting.snapshots if one.due_ms is not None]
        return Due(row.uid, lasting.interval_due_ms, lasting.gone, lasting.away, snapshots)

    @property
    def newest_key(self) -> int:
        """The place of the last change in the log, as its undo window has it."""
        row = self.row
        if not row.records:
            return 0
        at = lasting_at(row) - ENTRY.size
        return int.from_bytes(self.raw[at : at + 8], "little")

    def __del__(self) -> None:
        self.heap.released.append(self.slots)


AnyImage: TypeAlias = SpaceImage | Packed


def slots_at(row: Row) -> int:
    """Returns the offset of the slots of the live state. The entries of the undo records follow them."""
    return _ROW_BYTES + _LEAF_BYTES * row.leaves + FACTS_BYTES * row.live


def lasting_at(row: Row) -> int:
    """Returns the offset of the immutable fields."""
    return slots_at(row) + SLOT_BYTES * row.live + ENTRY.size * row.records


def policy_at(raw: bytes, at: int) -> PolicyRecord:
    """Returns the policy. `at`: offset of the immutable fields."""
    name_bytes, policy_bytes = LASTING.unpack_from(raw, at)
    at += LASTING.size + name_bytes
    return policy_in(raw[at : at + policy_bytes])


def stamp_at(row: Row) -> int:
    """Returns the place of STAMP within the lasting part; its end if the row has none."""
    return row.lasting_bytes - STAMP.size if row.version == STAMPED else row.lasting_bytes


def stamp_of(raw: bytes, row: Row) -> LastChange | None:
    return STAMP.unpack_from(raw, lasting_at(row) + stamp_at(row)) if row.version == STAMPED else None


def lasting_of(raw: bytes, row: Row) -> tuple[str, bytes]:
    """Returns the name, and the immutable fields after the policy, still packed."""
    at = lasting_at(row)
    name_bytes, policy_bytes = LASTING.unpack_from(raw, at)
    name_at = at + LASTING.size
    rest = raw[name_at + name_bytes + policy_bytes : at + stamp_at(row)]
    return str(raw[name_at : name_at + name_bytes], "utf-8"), rest


def pack(
    meta: SpaceMeta,
    heap: Heap,
    leaves: Leaves,
    snapshots: Sequence[SnapshotImage],
    window: UndoWindow,
    changed: LastChange | None,
    records_max: int = RECORDS_MAX,
) -> Packed | None:
    """Packs a space, with references of its own to its slots. Thread that applies.

    Returns None, with nothing changed, if the space is too large or has too many undo records. `changed` comes apart
    from `meta`, because a policy without it is found in the caches.
    """
    records = len(window)
    if records > records_max:
        return None
    slots: list[bytes] = []
    facts = _say(meta, leaves, snapshots, window.first_lvc, records, changed, slots)
    if facts is None:
        return None
    present, lasting = facts
    retained: tuple[tuple[int, Table], ...] = ()
    shared = len(slots)
    if window.retained:
        tables = [(lvc, _pack_table(kept, slots)) for lvc, kept in window.retained.items()]
        retained = tuple((lvc, table) for lvc, table in tables if table is not None)
        if len(retained) < len(tables) or len(slots) > LEAVES_MAX:
            return None
    roots = tuple(snapshot.meta.root for snapshot in snapshots)
    policy = meta.policy
    is_special = _is_special(meta.interval_due_ms, (one.meta for one in snapshots), policy.gone or policy.away)
    live, taken, kept = (b"".join(part) for part in (slots[: len(leaves)], slots[len(leaves) : shared], slots[shared:]))
    head = HEAD.pack(
        STAMPED if changed else PLAIN, is_special, bool(retained), len(roots), len(live) // SLOT_BYTES,
        len(taken) // SLOT_BYTES, len(kept) // SLOT_BYTES, len(lasting), window.retained_bytes, window.bytes,
    )  # fmt: skip
    rest = _encode(_Rest(roots if any(roots) else (), retained))
    packed = Packed(heap, b"".join((head, present, live, window.stored_entries(), lasting, taken, kept, rest)))
    retain(heap, live + taken + kept)
    return packed


def _is_special(interval_due_ms: int | None, snapshots: Iterable[SnapshotMeta], deletions: object) -> bool:
    return interval_due_ms is not None or bool(deletions) or any(meta.due_ms is not None for meta in snapshots)


def _say(
    meta: SpaceMeta,
    leaves: Leaves,
    snapshots: Sequence[SnapshotImage],
    first_lvc: int,
    records: int,
    changed: LastChange | None,
    slots: list[bytes],
) -> tuple[bytes, bytes] | None:
    """Packs the fields of a small space: the mutable ones and the immutable ones. Returns None if the space is large,
    has an owner, or was created again within an open update. Each leaf's slots go to `slots`."""
    if len(leaves) + len(snapshots) > LEAVES_MAX or meta.policy.before or meta.policy.owner:
        return None
    live = _pack_table(leaves, slots)
    if live is None:
        return None
    tables = []
    for snapshot in snapshots:
        table = _pack_table(snapshot.leaves, slots)
        if table is None or len(slots) > LEAVES_MAX:
            return None
        tables.append(table)
    context, kept = meta.context, meta.policy
    rootless = [each.meta if each.meta.root is None else replace(each.meta, root=None) for each in snapshots]
    name, policy = meta.name.encode(), say_policy(kept)
    lasting = _Lasting(
        meta.created_ms, meta.forked_from, meta.interval_due_ms, meta.snapshot_seq, meta.snapshot_lvc,
        kept.removed or (), kept.taken or (), kept.gone or None, kept.away or (), tuple(tables), tuple(rootless),
    )  # fmt: skip
    if kept.rollbacks:
        lasting = _WithRollbacks(**asdict(lasting), rollbacks=kept.rollbacks)
    present = _PRESENT.pack(
        meta.page_size.bit_length() - 1, len(leaves), records, first_lvc, meta.pages, context.interval,
        context.baseline_interval, context.chain, meta.max_pages, meta.uid, meta.epoch, meta.lvc, meta.size,
        meta.log_seq, kept.seen or 0, context.last_snapshot, context.baseline, context.dirty_pages,
        context.baseline_dirty_pages, context.transactions,
    )  # fmt: skip
    said = [LEAF.pack(number, len(said) // FACTS_BYTES) + said for number, said in live]
    sizes, stamp = LASTING.pack(len(name), len(policy)), STAMP.pack(*changed) if changed else b""
    return b"".join((present, *said)), b"".join((sizes, name, policy, _encode(lasting), stamp))


def _pack_table(leaves: Leaves, slots: list[bytes]) -> Table | None:
    """Packs a page table, ascending, and adds the slots of each leaf to `slots`. None if a leaf has too many
    entries."""
    rows = []
    for number, leaf in leaves.items() if len(leaves) < 2 else sorted(leaves.items()):
        few = (leaf.numbers, leaf.facts) if type(leaf) is Small else few_entries(leaf.block)
        if few is None:
            return None
        slots.append(few[0])
        rows.append((number, few[1]))
    return tuple(rows)


def retain(heap: Heap, slots: bytes) -> None:
    """Adds one reference to each of these slots."""
    ref_of = heap.ref_of
    for slot in memoryview(slots).cast("I"):
        if slot:
            ref_of[slot] += 1


# ---------------------------------------------------------------- policies: most spaces have the same


@lru_cache(maxsize=1_024)
def kept_policy(
    policy: PolicyRecord,
    removed: tuple[RemovedLabel, ...],
    seen: int,
    taken: tuple[tuple[int, int], ...],
    gone: Gone | None,
    away: Absences,
    before: Before | None = None,
    owner: int = 0,
) -> KeptPolicy:
    """Returns the policy with the other fields that a checkpoint stores with it."""
    kept = _plain(
        KeptPolicy(
            **{name: getattr(policy, name) for name in BasicPolicy.__struct_fields__},
            removed=removed or UNSET,
            seen=seen or UNSET,
            taken=taken or UNSET,
            gone=gone or UNSET,
            away=away or UNSET,
            before=before or UNSET,
            owner=owner or UNSET,
        )
    )
    return extended(kept, conditional=policy.conditional)


def _numbers(kept: KeptPolicy) -> list[Any]:
    return [getattr(kept, name) for name in PolicyRecord.__struct_fields__]


def _plain(policy: KeptPolicy) -> KeptPolicy:
    """0 and 0.0 are equal, but not their bytes, and a restored policy holds floats."""
    floats = {name: getattr(policy, name) for name in policy.__struct_fields__}
    return replace(policy, **{name: int(n) for name, n in floats.items() if isinstance(n, float) and n.is_integer()})


@lru_cache(maxsize=1_024)
def policy_of(kept: KeptPolicy) -> PolicyRecord:
    """Returns the policy without the other fields stored with it."""
    return PolicyRecord(*_numbers(kept))


@lru_cache(maxsize=1_024)
def say_policy(kept: KeptPolicy) -> bytes:
    """Packs the policy's numbers in their order; `labelled` may be missing."""
    numbers = _numbers(_plain(kept))
    return _encode([number for number in numbers if number is not UNSET])


@lru_cache(maxsize=1_024)
def policy_in(said: bytes) -> PolicyRecord:
    """Inverse of `say_policy`. Raises msgspec.MsgspecError."""
    numbers = msgspec.convert(_decode(said), list[float | int | None])
    return msgspec.convert(dict(zip(PolicyRecord.__struct_fields__, numbers, strict=False)), PolicyRecord)


# ---------------------------------------------------------------- digests


_digest: Final = domain("lastgood v1 small space")


def packed_digest(packed: Packed) -> bytes:
    """Returns the digest of a packed space: its facts, the bytes of its pages, and which pages are present. Any
    thread."""
    digest = packed.digest
    if digest is None:
        raw = packed.raw
        row = Row(*_unpack_row(raw))
        present_stop = slots_at(row)
        live_stop = present_stop + SLOT_BYTES * row.live
        lasting_start = live_stop + _ENTRY_BYTES * row.records
        lasting_stop = lasting_start + row.lasting_bytes
        facts = raw[HEAD.size : present_stop] + raw[lasting_start:lasting_stop]
        slots = raw[present_stop:live_stop] + raw[lasting_stop : lasting_stop + SLOT_BYTES * row.taken]
        digest = packed.digest = _digest_of(packed.heap, facts, slots)
    return digest


def small_digest(image: SpaceImage) -> bytes | None:
    """Returns the digest that a space would have if it were packed; None if it is too large."""
    slots: list[bytes] = []
    meta, window = image.meta, image.window
    facts = _say(
        meta, image.leaves, image.snapshots, window.first_lvc, window.count, meta.policy.changed or None, slots
    )
    tables = (image.leaves, *(each.leaves for each in image.snapshots))
    heap = next((leaf.heap for leaves in tables for leaf in leaves.values()), None)
    return None if facts is None else _digest_of(heap, b"".join(facts), b"".join(slots))


def _digest_of(heap: Heap | None, facts: bytes, slots: bytes) -> bytes:
    numbers = memoryview(slots).cast("I").tolist()
    pages = page_digests_in(heap, numbers) if heap is not None else b""
    return _digest((b"".join((facts, pages, bytes(map(bool, numbers)))),))


# ---------------------------------------------------------------- back


MakeLeaf: TypeAlias = Callable[[Packed, bytes, bytes], Leaf]  # of these slots, versions and marks


class Borrowed(Small):
    """A packed space for threads that read it: it uses the slot references of the `lender`."""

    __slots__ = ("lender",)

    def __init__(self, lender: Packed, slots: bytes, said: bytes) -> None:
        super().__init__(lender.heap, slots, said)
        self.lender = lender

    def __del__(self) -> None:
        """Does nothing, because the references belong to the lender."""


def owned(packed: Packed, slots: bytes, said: bytes) -> Small:
    """Returns a packed space with references of its own. Thread that applies."""
    retain(packed.heap, slots)
    return Small(packed.heap, slots, said)


def unpack(packed: Packed, make: MakeLeaf = Borrowed, *, with_records: bool = True) -> SpaceImage:
    """Returns the image. Valid as long as the packed space exists. Any thread. Without `with_records`, its undo window
    has only the retained pages."""
    raw, row, slots = packed.raw, packed.row, packed.slots
    (name, said), policy = lasting_of(raw, row), policy_at(raw, lasting_at(row))
    lasting, rest = _lasting(said), _rest_of(raw, row)
    slot_at = 0

    def leaves_of(table: Table) -> Leaves:
        nonlocal slot_at
        leaves: Leaves = {}
        for number, said in table:
            after = slot_at + len(said) // FACTS_A_SLOT
            leaves[number] = make(packed, slots[slot_at:after], said)
            slot_at = after
        return leaves

    live = leaves_of(_live_of(raw, row))
    metas = lasting.snapshots
    if rest.roots:
        metas = tuple(replace(meta, root=root) for meta, root in zip(metas, rest.roots, strict=True))
    snapshots = tuple(map(SnapshotImage, metas, map(leaves_of, lasting.tables)))
    window = WindowImage(
        row.first_lvc,
        row.records,
        row.first_lvc,
        columns_of(raw[slots_at(row) + SLOT_BYTES * row.live : lasting_at(row)]) if with_records else (),
        {lvc: leaves_of(table) for lvc, table in rest.retained},
    )
    return SpaceImage(_meta_of(row, name, policy, lasting, stamp_of(raw, row)), live, snapshots, window)


def _live_of(raw: bytes, row: Row) -> Table:
    """Returns the page table of the live state."""
    table, at = [], ROW.size
    for _ in range(row.leaves):
        number, few = LEAF.unpack_from(raw, at)
        table.append((number, raw[at + LEAF.size : at + LEAF.size + FACTS_BYTES * few]))
        at += LEAF.size + FACTS_BYTES * few
    return tuple(table)


def _rest_at(row: Row) -> int:
    return lasting_at(row) + row.lasting_bytes + SLOT_BYTES * (row.taken + row.retained)


def _rest_of(raw: bytes, row: Row) -> _Rest:
    return _rest(raw[_rest_at(row) :])


def without_roots(raw: bytes) -> bytes:
    """Returns a row without the roots of its snapshots, which each node computes at a different time."""
    row = Row(*_unpack_row(raw))
    return raw[: _rest_at(row)] + _encode(_Rest((), _rest_of(raw, row).retained)) if row.snapshots else raw


def _meta_of(row: Row, name: str, policy: PolicyRecord, lasting: _Look, changed: LastChange | None = None) -> SpaceMeta:
    kept = kept_policy(policy, lasting.removed, row.seen, lasting.taken, lasting.gone, lasting.away)
    return SpaceMeta(
        name=name,
        uid=row.uid,
        page_size=1 << row.page_shift,
        max_pages=row.max_pages,
        policy=extended(kept, rollbacks=lasting.rollbacks, changed=changed)
        if isinstance(lasting, _WithRollbacks)
        else kept,
        created_ms=lasting.created_ms,
        epoch=row.epoch,
        lvc=row.lvc,
        size=row.size,
        pages=row.pages,
        log_seq=row.log_seq,
        forked_from=lasting.forked_from,
        interval_due_ms=lasting.interval_due_ms,
        snapshot_seq=lasting.snapshot_seq,
        snapshot_lvc=lasting.snapshot_lvc,
        context=Context(
            row.interval,
            row.baseline_interval,
            row.last_snapshot,
            row.baseline,
            row.dirty_pages,
            row.baseline_dirty_pages,
            row.transactions,
            row.chain,
        ),
    )


class SpaceImages(Mapping[int, SpaceImage]):
    """Images by uid. Packed ones are unpacked at each access, and the result is not kept."""

    def __init__(self, images: dict[int, AnyImage], summary: Summary | None = None) -> None:
        """`summary`: of the packed ones, if it has been made."""
        self.images = images
        self.summary = summary

    def __getitem__(self, uid: int) -> SpaceImage:
        image = self.images[uid]
        return unpack(image) if isinstance(image, Packed) else image

    def __contains__(self, uid: object) -> bool:
        return uid in self.images

    def __iter__(self) -> Iterator[int]:
        return iter(self.images)

    def __len__(self) -> int:
        return len(self.images)


def stored_images(spaces: Mapping[int, SpaceImage]) -> Mapping[int, AnyImage]:
    """Returns the same images, but packed ones as they are."""
    return spaces.images if isinstance(spaces, SpaceImages) else spaces


# ---------------------------------------------------------------- snapshots that stay packed


class PackedSnapshots:
    """The immutable fields of a row, so that snapshots can be taken and dropped while their tables stay packed. No undo
    record of the row retains pages. `tail`: its bytes from these fields on."""

    def __init__(self, row: Row, tail: bytes) -> None:
        self._tail, self._stop = tail, LASTING.size + tail[0] + tail[1]
        self._lasting = lasting = _lasting(tail[self._stop : stamp_at(row)])
        at, roots = row.lasting_bytes, _rest(tail[row.lasting_bytes + SLOT_BYTES * row.taken :]).roots
        self._kept: dict[int, tuple[SnapshotMeta, Table, bytes, bytes | None]] = {}  # with slots and root
        self.leaves = 0  # as LEAVES_MAX counts them, at most
        for meta, table, root in zip_longest(lasting.snapshots, lasting.tables, roots):
            start = at
            for _, said in table:
                at += len(said) // FACTS_A_SLOT
            self._kept[meta.facts.id] = meta, table, tail[start:at], root
            self.leaves += len(table) or 1

    def fill(self, space: SpaceState) -> None:
        """Gives a partly unpacked space these fields, and its snapshots without their leaves."""
        lasting = self._lasting
        space.name, space.before = self._tail[LASTING.size : LASTING.size + self._tail[0]].decode(), None
        space.snapshot_seq, space.snapshot_lvc = lasting.snapshot_seq, lasting.snapshot_lvc
        space.removed, space.taken, space.gone, space.away = lasting.removed, lasting.taken, lasting.gone, lasting.away
        space.snapshots, space.labels, space.filed, space.pinned = {}, {}, {}, 0
        for meta in lasting.snapshots:
            space.add_snapshot(SnapshotState(meta.facts, {}, meta.after, meta.due_ms))

    def packed(self, space: SpaceState, live: Packed) -> tuple[Row, bytes]:
        """Returns row and tail with the snapshots that the space has now. New ones have the pages of `live`."""
        row, old = live.row, self._lasting
        pages = _live_of(live.raw, row), live.raw[slots_at(row) : slots_at(row) + SLOT_BYTES * row.live], None
        snapshots = [
            self._kept.get(identity) or (SnapshotMeta(one.facts, one.after, one.due_ms, None), *pages)
            for identity, one in space.snapshots.items()
        ]
        metas, tables, slots, roots = zip(*snapshots, strict=True) if snapshots else ((),) * 4
        fields = (
            old.created_ms, old.forked_from, old.interval_due_ms, space.snapshot_seq, space.snapshot_lvc,
            space.removed, space.taken, old.gone, old.away, tables, metas,
        )  # fmt: skip
        said = _encode(_WithRollbacks(*fields, old.rollbacks) if old.rollbacks else _Lasting(*fields))
        taken = b"".join(slots)
        row.version, row.lasting_bytes = PLAIN, self._stop + len(said)
        row.is_special = _is_special(old.interval_due_ms, metas, old.gone or old.away)
        row.snapshots, row.taken = len(metas), len(taken) // SLOT_BYTES
        return row, b"".join((self._tail[: self._stop], said, taken, _encode(_Rest(roots if any(roots) else (), ()))))


# ---------------------------------------------------------------- as a row of the checkpoint


def store(packed: Packed, digest: bytes) -> bytes:
    """Returns the row as the checkpoint stores it: with the digests of its pages, which the heap's file does not have,
    and of the space."""
    numbers = memoryview(packed.slots).cast("I").tolist()
    return b"".join((packed.raw, page_digests_in(packed.heap, numbers), digest))


class StoredPacked(NamedTuple):
    """A stored row. `raw` is that of `Packed`; `pages` are digests, one for each of `slots`; `digest` is that of the
    space."""

    page_size: int
    raw: bytes
    slots: bytes
    pages: bytes
    digest: bytes


def is_packed(value: bytes | memoryview) -> bool:
    """Tells whether a stored row of a space is a packed one."""
    return len(value) > 0 and value[0] in PACKED_VERSIONS


class LoadedPacked(NamedTuple):
    """Many loaded rows: page size, number of entries and `raw` for each row, and the other stored fields joined for
    all."""

    rows: Rows
    page_sizes: npt.NDArray[np.int64]
    entries: npt.NDArray[np.int64]
    raws: list[bytes]
    slots: U32
    pages: U8
    digests: bytes


def load_all(values: Sequence[bytes], path: str, *, sum_bytes: int = 0) -> LoadedPacked:
    """Inverse of `store` for many rows. Raises Corrupt. Does not check what `unpack` will check.

    `sum_bytes`: of a checksum at the end of each value.
    """
    rows = Rows(values, path, sum_bytes)
    pages = rows.ends - DIGEST_BYTES - DIGEST_BYTES * rows.slots
    if (pages < rows.others_at + SLOT_BYTES * rows.others).any() or not np.isin(
        rows.fixed["page_shift"], range(12, 17)
    ).all():
        raise Corrupt(path, 0, "packed spaces", "one that is too short")
    return LoadedPacked(
        rows,
        np.int64(1) << rows.fixed["page_shift"].astype(np.int64),
        rows.slots,
        [value[:size] for value, size in zip(values, (pages - rows.starts).tolist(), strict=True)],
        rows.all_slots(),
        rows.parts(pages, rows.slots, DIGEST_BYTES),
        rows.cut(rows.ends - DIGEST_BYTES, DIGEST_BYTES).tobytes(),
    )


class Rows:
    """Many rows, one after the other, processed with one NumPy step for all: there may be millions."""

    def __init__(self, raws: Sequence[bytes], path: str = "", sum_bytes: int = 0) -> None:
        """`sum_bytes`: of the checksum after each row. Raises Corrupt."""
        sizes = np.fromiter(map(len, raws), np.int64, len(raws))
        if (sizes < ROW.size + sum_bytes).any():
            raise Corrupt(path, 0, "packed spaces", "one without a head")
        self.ends = np.cumsum(sizes) - sum_bytes
        self.starts = self.ends + sum_bytes - sizes
        self.all = np.frombuffer(b"".join(raws), np.uint8)
        self.fixed = self.cut(self.starts, ROW.size).view(_ROWS).ravel()
        live, self.others = self.of("live"), self.of("taken") + self.of("retained")
        self.slots = live + self.others  # how many
        slots_at = self.starts + ROW.size + LEAF.size * self.of("leaves") + FACTS_BYTES * live
        self.records_at = slots_at + SLOT_BYTES * live
        self.lasting_at = self.records_at + ENTRY.size * self.of("records")
        self.others_at = self.lasting_at + self.of("lasting_bytes")
        self.slots_in = np.stack((slots_at, self.others_at), 1), np.stack((live, self.others), 1)  # where, and how many

    def of(self, field: str) -> npt.NDArray[np.int64]:
        """Returns one field of all rows, as integers."""
        return self.fixed[field].astype(np.int64)

    def cut(self, starts: npt.NDArray[np.int64], size: int) -> npt.NDArray[np.uint8]:
        """Returns `size` bytes from each of `starts` on."""
        if size == 1 or not len(starts):
            return self.all[starts].reshape(-1, size)
        return np.lib.stride_tricks.sliding_window_view(self.all, size)[starts]

    def places(self, starts: npt.NDArray[np.int64], counts: npt.NDArray[np.int64], size: int) -> npt.NDArray[np.int64]:
        """Returns the places of parts of `size` bytes each: from each of `starts` on, as many as `counts` says."""
        before = np.cumsum(counts) - counts
        return np.repeat(starts - size * before, counts) + size * np.arange(int(counts.sum()))

    def parts(self, starts: npt.NDArray[np.int64], counts: npt.NDArray[np.int64], size: int) -> npt.NDArray[np.uint8]:
        """The bytes of these parts."""
        return self.cut(self.places(starts, counts, size), size)

    def all_slots(self) -> U32:
        """Returns the slots of all rows, each in the order of `Packed.slots`."""
        return self.cut(self._slot_places(), SLOT_BYTES).view(np.uint32).ravel()

    def _slot_places(self) -> npt.NDArray[np.int64]:
        return self.places(self.slots_in[0].ravel(), self.slots_in[1].ravel(), SLOT_BYTES)

    def of_records(self, field: str) -> npt.NDArray[Any]:
        """Returns one field of `Entry` for all undo records."""
        return self.cut(self._record_places(field), ENTRIES[field].itemsize).view(ENTRIES[field]).ravel()

    def _record_places(self, field: str) -> npt.NDArray[np.int64]:
        at = Layout(ENTRY.format[: 1 + Entry._fields.index(field)]).size
        return self.places(self.records_at + at, self.of("records"), ENTRY.size)

    def relocated(self, slots: npt.ArrayLike, blobs: npt.ArrayLike, offsets: npt.ArrayLike) -> list[bytes]:
        """Returns the rows with other slots, and with other places of their undo records."""
        joined = self.all.copy()
        for places, kind, values in (
            (self._slot_places(), np.dtype("<u4"), slots),
            (self._record_places("blob"), ENTRIES["blob"], blobs),
            (self._record_places("offset"), ENTRIES["offset"], offsets),
        ):
            at_any_offset: npt.NDArray[Any] = np.ndarray(len(joined) - kind.itemsize + 1, kind, joined, strides=(1,))
            at_any_offset[places] = values
        raw = joined.tobytes()
        return [raw[start:end] for start, end in zip(self.starts.tolist(), self.ends.tolist(), strict=True)]

    def names(self) -> list[str]:
        sizes = self.all[self.lasting_at].astype(np.int64)
        found = self.parts(self.lasting_at + LASTING.size, sizes + 1, 1).ravel()
        found[np.cumsum(sizes + 1) - 1] = 0
        return found.tobytes().decode().split("\0")[:-1]


def load(value: bytes, path: str) -> StoredPacked:
    """Inverse of `store` for one row."""
    loaded = load_all([value], path)
    slots, pages = loaded.slots.tobytes(), loaded.pages.tobytes()
    return StoredPacked(int(loaded.page_sizes[0]), loaded.raws[0], slots, pages, loaded.digests)


class Summary:
    """Totals of many packed spaces that a start needs. Their rows are added many at a time; `names` are in the order of
    `uids`."""

    def __init__(self) -> None:
        self.uids: list[int] = []
        self.names: list[str] = []
        self.specials: list[int] = []  # uids, as the next
        self.retaining: list[int] = []
        self.snapshots = 0
        self.page_bytes = 0
        self._weights: list[npt.NDArray[np.void]] = []
        self._blobs: list[npt.NDArray[np.uint64]] = []
        self._lengths: list[npt.NDArray[np.uint32]] = []

    def add(self, uids: list[int], rows: Rows) -> None:
        """Adds the rows of further spaces."""
        fixed = rows.fixed
        self.uids += uids
        self.names += rows.names()
        self.specials += fixed["uid"][fixed["is_special"] != 0].tolist()
        self.retaining += fixed["uid"][fixed["retains"] != 0].tolist()
        self.snapshots += int(rows.of("snapshots").sum())
        self.page_bytes += int((rows.slots << rows.of("page_shift")).sum())
        self._weights.append(fixed[list(WEIGHTS.names or ())].astype(WEIGHTS))
        self._blobs.append(rows.of_records("blob"))
        self._lengths.append(rows.of_records("length"))

    @property
    def weights(self) -> npt.NDArray[np.void]:
        """Weights of their undo windows, one `WEIGHTS` for each."""
        return np.concatenate([np.empty(0, WEIGHTS), *self._weights])

    @property
    def blobs(self) -> npt.NDArray[np.uint64]:
        """Blob numbers of all undo records."""
        return np.concatenate([np.empty(0, np.uint64), *self._blobs])

    @property
    def lengths(self) -> npt.NDArray[np.uint32]:
        """Lengths of these records."""
        return np.concatenate([np.empty(0, np.uint32), *self._lengths])


def summarize(images: Mapping[int, AnyImage]) -> Summary:
    """Makes the summary of all packed images."""
    found = Summary()
    packed = ((uid, image.raw) for uid, image in images.items() if isinstance(image, Packed))
    while some := list(islice(packed, ROWS_TOGETHER)):
        found.add([uid for uid, _ in some], Rows([raw for _, raw in some]))
    return found


def check_packed(stored: StoredPacked, where: str) -> list[tuple[SnapshotMeta, list[tuple[int, bytes]]]]:
    """Returns the snapshots of a stored space, with number and digest of each leaf. Raises Corrupt if the row is not
    consistent."""
    raw, absent = stored.raw, absent_digests(stored.page_size)
    at = 0

    def leaves_of(table: Table) -> list[tuple[int, bytes]]:
        nonlocal at
        leaves = []
        for number, said in table:
            after = at + len(said) // FACTS_BYTES * DIGEST_BYTES
            leaves.append((number, leaf_digest(stored.pages[at:after] + absent[after - at :])))
            at = after
        return leaves

    try:
        row = Row(*_unpack_row(raw))
        lasting = _lasting(lasting_of(raw, row)[1])
        rest = _rest_of(raw, row)
        leaves_of(_live_of(raw, row))
        found = [leaves_of(table) for table in lasting.tables]
        for _, table in rest.retained:
            leaves_of(table)
    except (msgspec.MsgspecError, UnicodeDecodeError, layout_error) as error:
        raise Corrupt(where, 0, "a packed space", str(error)) from error
    many = len(lasting.snapshots)
    expected, there = (len(stored.pages), row.snapshots, many), (at, many, len(found))
    if there != expected or len(rest.roots) not in (0, many):
        raise Corrupt(where, 0, f"{expected} bytes of digests, snapshots, tables", there)
    roots = rest.roots or (None,) * many
    metas = [replace(meta, root=root) for meta, root in zip(lasting.snapshots, roots, strict=True)]
    return list(zip(metas, found, strict=True))

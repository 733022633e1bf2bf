"""Bulk operations: snapshots and rollbacks of any number of spaces, each decided by one entry of the log.

A space catches up with ("follows") the bulk operations that cover it when the log next changes it, or when the pending
work reaches it. Until then, reads compute the result (node/rollback/catch_up.py). So a snapshot or an update of a
million spaces costs nothing for spaces that nobody writes to, and other writes don't wait for it. The result depends
only on the place in the log, not on when a space follows.

The newest `OPERATIONS_MAX` are kept, fewer if more than `TAKEN_MAX` snapshots of single spaces belong to them. When an
older one is dropped, spaces that have not changed since lose its snapshot. Operations that raised epochs stay until a
newer one raises those of the same spaces: there are at most some thousands of them.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left
from collections.abc import Callable, Collection, Iterable, Mapping
from struct import Struct as Layout
from typing import Final, NamedTuple, Protocol, TypeAlias

import msgspec

from lastgood_server.node.log.commands import EVERY, Replacement, named
from lastgood_server.node.log.levels import SAFE_BULK_PRUNING, STABLE_BULK_LABELS
from lastgood_server.node.tables.rows import Rows

# Apply depends on these: a change needs a new feature level (node/log/levels.py).
OPERATIONS_MAX: Final = 256
TAKEN_MAX: Final = 16_000_000  # snapshots of single spaces that belong to bulk snapshots, 8 bytes each
PINNED_MAX: Final = 64  # bulk snapshots that a pin keeps

CHUNK: Final = 1_024  # uids in one stored row
_HEAD_KEY: Final = b"h"
_OPERATION_KEY: Final = Layout(">cQ")
_TAKEN_KEY: Final = Layout(">cQI")
_REPLACEMENT_KEY: Final = Layout(">cQQ")
_encode: Final = msgspec.msgpack.Encoder().encode


# A period in which a space was deleted: counter and wall time of the deletion, and of the restore (`NEVER` until then).
# Below level DELETION_HISTORY it has only two numbers: those of the last bulk operation before each.
Absences: TypeAlias = tuple[tuple[int, ...], ...]
NEVER: Final = 1 << 63


def is_away(absences: Absences, has: Callable[[int, int], bool]) -> bool:
    """Tells whether the space was deleted at some point. `has` tells whether an event, given by counter and wall time,
    had happened by then."""
    known = (one for one in absences if len(one) > 2)
    return any(has(gone, gone_ms) and not has(back, back_ms) for gone, back, gone_ms, back_ms in known)


class Follows(Protocol):
    """Facts of a space that bulk operations need. node/state/space.py explains them."""

    @property
    def name(self) -> str: ...
    @property
    def uid(self) -> int: ...
    @property
    def epoch(self) -> int: ...
    @property
    def seen(self) -> int: ...
    @property
    def taken(self) -> tuple[tuple[int, int], ...]: ...
    @property
    def away(self) -> Absences: ...


class _Bulk(msgspec.Struct, array_like=True, frozen=True, kw_only=True):
    """Covers all spaces whose name begins with `prefix` and has a hash from `low` to below `high`, or only `uids`.

    Spaces with a uid above `counter` were made later and are not covered. `fence`: the epoch that it gives to the
    spaces, 0 for none.
    """

    seq: int
    prefix: str
    low: int = 0
    high: int = EVERY
    counter: int
    index: int
    now_ms: int
    wall_ms: int
    fence: int = 0
    by: str | int | None = None  # number of the author; before level CHANGE_AUTHORS the name of the token
    uids: tuple[int, ...] = ()  # ascending

    def covers(self, space: Follows) -> bool:
        return self.may_cover(space.uid, space.name) and (bool(self.uids) or not self.misses(space.away))

    def may_cover(self, uid: int, name: str) -> bool:
        """Tells whether it covers that space, unless it was deleted then."""
        if self.uids:
            return self.uids[bisect_left(self.uids, uid) % len(self.uids)] == uid
        return uid <= self.counter and self.could_cover(name)

    def misses(self, absences: Absences) -> bool:
        """Tells whether the space was deleted when this operation was decided."""
        old = any(len(one) == 2 and one[0] < self.seq <= one[1] for one in absences)
        return old or is_away(absences, self.has)

    def has(self, counter: int, _: int = 0) -> bool:
        """Tells whether the event that raised the counter to this value had happened when this operation was
        decided."""
        return counter <= self.counter

    def could_cover(self, name: str) -> bool:
        """Tells whether a space of that name would be covered if it had existed."""
        return not self.uids and named(name, self.prefix, self.low, self.high)

    @property
    def whole(self) -> bool:
        """Whether it covers everything below its prefix."""
        return not self.uids and self.high - self.low == EVERY


class BulkSnapshot(_Bulk, tag="take", array_like=True, frozen=True, kw_only=True):
    """Takes a snapshot of each space as it is now. `update`: the update that it was taken for, or 0."""

    kind: str = "auto"
    reason: str = "requested"
    label: str | None = None
    ttl_ms: int | None = None
    pin: str | None = None
    update: int = 0


class BulkWayBack(BulkSnapshot, tag="left", array_like=True, frozen=True, kw_only=True):
    """Snapshots the spaces before a rollback, so that the rollback can be undone. The undo touches only the spaces that
    the rollback touched: `changed` lists those that it changed or deleted, `returned` those that it restored."""

    changed: tuple[int, ...]
    returned: tuple[int, ...]


class BulkEnd(_Bulk, tag="end", array_like=True, frozen=True, kw_only=True):
    """Rolls back each space that has changed since one of the bulk snapshots `to`. If `back` is false, the `update` was
    confirmed, and its snapshots are only released."""

    to: tuple[int, ...]
    back: bool = True
    update: int = 0
    reason: str | None = None


class BulkReplace(_Bulk, tag="replace", array_like=True, frozen=True, kw_only=True):
    """Gives each of `uids` the content that was made for it: see `BulkBook.replacements`."""

    reason: str | None = None


class BulkReplacePart(BulkReplace, tag="part", array_like=True, frozen=True, kw_only=True):
    """Replaces only a part of each state: see `ReplacePartsOp`. It follows the bulk snapshot that undoes it."""

    only: str
    everywhere: bool


BulkOperation: TypeAlias = BulkSnapshot | BulkWayBack | BulkEnd | BulkReplace | BulkReplacePart


def _replaces(newer: BulkOperation, older: BulkOperation) -> bool:
    """Tells whether `newer` raises the epoch of every space whose epoch `older` raised."""
    within = newer.low <= older.low and newer.high >= older.high and older.prefix.startswith(newer.prefix)
    return within and not newer.uids


class PendingWork(msgspec.Struct, array_like=True):
    """Work that bulk operation `seq` has left: it is still to be applied to the spaces `taken[take][place:]`."""

    seq: int
    take: int
    place: int = 0


class Waiting(NamedTuple):
    """Number of spaces that are to get new content, how many of these it changes, and how many writes it undoes."""

    spaces: int
    changed: int
    writes: int


NO_ONE: Final = Waiting(0, 0, 0)


class _Head(msgspec.Struct, array_like=True):
    seq: int
    pending: list[PendingWork]
    made: dict[int, int]


class BulkBook:
    """All bulk operations that are kept, and the spaces that have a snapshot of each. Changed only by apply."""

    def __init__(self) -> None:
        self.seq = 0  # of the newest bulk operation
        self.operations: dict[int, BulkOperation] = {}  # ascending
        # seq of a `BulkSnapshot` -> uids of spaces with its snapshot, in their order
        self.taken: dict[int, array[int]] = {}
        self.pending: list[PendingWork] = []
        # uid -> number of a bulk operation -> prepared content. When the space follows that operation, a `BulkReplace`
        # gives it this content, and a `BulkSnapshot` takes a snapshot of this content.
        self.replacements: dict[int, dict[int, Replacement]] = {}
        self.pages_awaited = self.bytes_awaited = 0  # of these replacements
        self.waiting: dict[int, Waiting] = {}  # bulk operation -> counts of its replacements
        self.made: dict[int, int] = {}  # open update over a prefix -> how many spaces were made since
        self._fences: list[BulkOperation] = []  # operations that raised epochs, without those that newer ones supersede
        self._ends: dict[int, int] = {}  # seq of a `BulkSnapshot` -> the newest `BulkEnd` that rolls back to it
        self.table = Rows[bytes, msgspec.Raw](self._find, self._names)

    def since(self, seen: int) -> list[BulkOperation]:
        """Returns the operations after number `seen`, oldest first."""
        found = []
        for seq in reversed(self.operations):
            if seq <= seen:
                break
            found.append(self.operations[seq])
        return found[::-1]

    def epoch_of(self, space: Follows) -> int:
        """Returns the epoch of the space, including bulk operations that it has yet to follow."""
        for operation in reversed(self._fences):
            if operation.seq <= space.seen:
                break
            if operation.covers(space):
                return max(space.epoch, operation.fence)
        return space.epoch

    def reverts(self, space: Follows) -> bool:
        """Tells whether a bulk operation that the space has yet to follow changes its content."""
        made = self.replacements.get(space.uid, ())
        if not made and space.seen == self.seq:
            return False
        if made and any(isinstance(self.operations[seq], BulkReplace) for seq in made):
            return True
        return any(self._ends.get(take, 0) > space.seen for take in (*made, *(take for take, _ in space.taken)))

    def reverting(self, prefix: str) -> list[PendingWork]:
        """Returns the pending work of rollbacks that may change spaces below the prefix."""
        found = []
        for work in self.pending:
            operation = self.operations[work.seq]
            overlaps = operation.prefix.startswith(prefix) or prefix.startswith(operation.prefix)
            if overlaps and (not isinstance(operation, BulkEnd) or operation.back):
                found.append(work)
        return found

    def takes(self, seqs: Iterable[int], prefix: str | None) -> list[BulkSnapshot]:
        """Returns these bulk snapshots if they cover everything below the prefix together, or if there is no prefix. A
        release covers its spaces share by share, with a bulk snapshot for each share."""
        found = [operation for seq in seqs if isinstance(operation := self.operations[seq], BulkSnapshot)]
        if prefix is None:
            return found
        over = [take for take in found if not take.uids and prefix.startswith(take.prefix)]
        stop = 0  # names whose hash is lower are covered
        for low, high in sorted((take.low, take.high) for take in over):
            stop = max(stop, high) if low <= stop else stop
        return found if stop == EVERY else []

    def labelled(self, label: str, prefix: str | None) -> list[BulkSnapshot]:
        """Returns the newest bulk snapshots of that label that cover everything below the prefix, or that a rollback
        left of some spaces there."""
        found = [
            operation
            for operation in self.operations.values()
            if isinstance(operation, BulkSnapshot) and operation.label == label
        ]
        if prefix is not None:
            found = [take for take in found if take.whole or (take.uids and isinstance(take, BulkWayBack))]
            found = [take for take in found if prefix.startswith(take.prefix)][-1:]
        return [take for take in found if take.index == found[-1].index]

    def has_dropped(self, after: int) -> bool:
        """Tells whether an operation with a number above `after` is no longer kept."""
        return sum(seq > after for seq in self.operations) < self.seq - after

    def prefixes(self, label: str) -> list[str]:
        """Returns the prefixes that have a bulk snapshot of that label, newest first."""
        takes = (one for one in reversed(self.operations.values()) if isinstance(one, BulkSnapshot))
        return list(dict.fromkeys(take.prefix for take in takes if take.label == label))

    def of_update(self, update: int) -> list[int]:
        """Returns the numbers of the bulk snapshots of an update. An update that has grown has several."""
        return [
            seq
            for seq, operation in self.operations.items()
            if isinstance(operation, BulkSnapshot) and operation.update == update
        ]

    def at(self, index: int) -> BulkSnapshot | None:
        """Returns the bulk snapshot that the log entry `index` took, if there is one."""
        return next(
            (
                operation
                for operation in self.operations.values()
                if isinstance(operation, BulkSnapshot) and operation.index == index
            ),
            None,
        )

    def touched(self, takes: Iterable[int]) -> int:
        """Counts the spaces that have a snapshot of these bulk snapshots."""
        return sum(len(self.taken.get(seq, ())) for seq in takes)

    # ------------------------------------------------------------ changing

    def add(self, operation: BulkOperation) -> None:
        """Adds the next operation, whose number must be `seq + 1`."""
        self.seq = operation.seq
        self.operations[operation.seq] = operation
        self.table.changed |= {_HEAD_KEY, _OPERATION_KEY.pack(b"m", operation.seq)}
        if isinstance(operation, BulkSnapshot):
            self.taken[operation.seq] = array("Q")
        elif isinstance(operation, BulkEnd):
            self.pending += [PendingWork(operation.seq, take) for take in operation.to if len(self.taken.get(take, ()))]
        else:
            self.pending.append(PendingWork(operation.seq, operation.seq))
            self.taken[operation.seq] = array("Q", operation.uids)
            self.table.changed |= self._taken_keys(operation.seq)
        self._index(operation)

    def replace(self, operation: BulkReplace | BulkSnapshot, replacements: Iterable[Replacement]) -> None:
        """Stores the content that each space of `operation` gets, until the space has followed."""
        for one in replacements:
            self._await(operation.seq, one)
            self.table.changed.add(_REPLACEMENT_KEY.pack(b"r", operation.seq, one.uid))
            if isinstance(operation, BulkSnapshot):
                self.note(operation.seq, one.uid)

    def _await(self, seq: int, one: Replacement) -> None:
        self.replacements.setdefault(one.uid, {})[seq] = one
        self._count(seq, one, 1)

    def _count(self, seq: int, one: Replacement, sign: int) -> None:
        self.pages_awaited += sign * len(one.pages)
        self.bytes_awaited += sign * len(one.content)
        spaces, changed, writes = self.waiting.pop(seq, NO_ONE)
        if spaces + sign:
            changes = changed + sign * (one.undone is not None), writes + sign * (one.undone or 0)
            self.waiting[seq] = Waiting(spaces + sign, *changes)

    def replaced(self, uid: int) -> None:
        """Forgets the replacements of a space, which has followed all bulk operations."""
        for seq, one in self.replacements.pop(uid, {}).items():
            self._count(seq, one, -1)
            self.table.changed.add(_REPLACEMENT_KEY.pack(b"r", seq, uid))

    def expire(self, take: int) -> None:
        """Drops a bulk snapshot for which states were prepared, unless a rollback uses it."""
        if take in self.waiting and take not in self._ends:
            self._drop(take)

    def _index(self, operation: BulkOperation) -> None:
        if isinstance(operation, BulkReplace) and not any(work.seq == operation.seq for work in self.pending):
            return  # all spaces have followed and have its epoch
        if operation.fence:
            self._fences = [*(older for older in self._fences if not _replaces(operation, older)), operation]
        if isinstance(operation, BulkEnd) and operation.back:
            self._ends |= dict.fromkeys(operation.to, operation.seq)

    def note(self, take: int, uid: int) -> None:
        """Notes that the space has its snapshot of bulk snapshot `take`."""
        uids = self.taken[take]
        self.table.changed.add(_TAKEN_KEY.pack(b"t", take, len(uids) // CHUNK))
        uids.append(uid)

    def count_made(self, update: int) -> None:
        """Counts a space that was made within an open update."""
        self.made[update] = self.made.get(update, 0) + 1
        self.table.changed.add(_HEAD_KEY)

    def forget_made(self, update: int) -> None:
        """Forgets that count, because the update has ended."""
        if self.made.pop(update, None) is not None:
            self.table.changed.add(_HEAD_KEY)

    def next_ones(self, many: int) -> list[int]:
        """Removes up to `many` spaces from the pending work and returns their uids."""
        found: list[int] = []
        while self.pending and len(found) < many:
            work = self.pending[0]
            uids = self.taken[work.take]
            some = uids[work.place : work.place + many - len(found)]
            found += some
            work.place += len(some)
            if work.place >= len(uids):
                self.pending.pop(0)
                self._fences = [
                    operation
                    for operation in self._fences
                    if operation.seq != work.seq or not isinstance(operation, BulkReplace)
                ]
            self.table.changed.add(_HEAD_KEY)
        return found

    def forget(self, opened: Iterable[int], level: int) -> None:
        """Drops the oldest operations that nothing needs until the bounds are kept. `opened`: ids of the open
        updates."""
        if not self._full():
            return
        needed = {work.take for work in self.pending} | {work.seq for work in self.pending}
        if (
            level >= SAFE_BULK_PRUNING
        ):  # spaces that have yet to follow a rollback need all that came with it, and since
            since = min(self.operations[seq].index for seq in (self.seq, *(work.seq for work in self.pending)))
            needed |= {seq for seq, operation in self.operations.items() if operation.index >= since}
        updates = set(opened)
        spared = self._newest_of_labels() if level >= STABLE_BULK_LABELS else set()
        for seq, operation in sorted(self.operations.items(), key=lambda one: one[0] in spared):
            if not self._full():
                return
            if seq not in needed and not self._is_kept(operation, updates):
                self._drop(seq)

    def _is_kept(self, operation: BulkOperation, updates: set[int]) -> bool:
        held = isinstance(operation, BulkSnapshot) and (operation.pin is not None or operation.update in updates)
        return held or operation in self._fences

    def room(self, opened: Iterable[int], before: int | None = None) -> int:
        """Returns how many operations can be added, below level SAFE_BULK_PRUNING, before `forget` may drop one of
        them, or the one with the number `before`. Not for apply."""
        needed, updates = {seq for work in self.pending for seq in (work.take, work.seq)}, set(opened)
        older = (one for seq, one in self.operations.items() if (before is None or seq < before) and seq not in needed)
        spare = {one.seq for one in older if not self._is_kept(one, updates)}
        if self.touched(self.taken.keys() - spare) > TAKEN_MAX - TAKEN_MAX // 16:  # writes on their way add to these
            return 0
        return OPERATIONS_MAX - len(self.operations) + len(spare)

    def _newest_of_labels(self) -> set[int]:
        """Returns the bulk snapshots that labels mean now, up to a quarter of all operations, and of each prefix its
        newest ones. They are dropped last, so that a service with many snapshots does not push out those of others."""
        labels: dict[str, dict[str, int]] = {}
        for one in reversed(self.operations.values()):
            if isinstance(one, BulkSnapshot) and one.label is not None and one.reason != "rollback" and one.whole:
                labels.setdefault(one.prefix, {}).setdefault(one.label, one.seq)
        ranked = sorted((rank, -seq) for some in labels.values() for rank, seq in enumerate(some.values()))
        return {-seq for _, seq in ranked[: OPERATIONS_MAX // 4]} if len(self.operations) > OPERATIONS_MAX else set()

    def _full(self) -> bool:
        return len(self.operations) > OPERATIONS_MAX or sum(map(len, self.taken.values())) > TAKEN_MAX

    def _drop(self, seq: int) -> None:
        del self.operations[seq]
        self._ends.pop(seq, None)
        for uid in [uid for uid, made in self.replacements.items() if seq in made]:  # nobody went back there
            made = self.replacements[uid]
            self._count(seq, made.pop(seq), -1)
            self.table.changed.add(_REPLACEMENT_KEY.pack(b"r", seq, uid))
            if not made:
                del self.replacements[uid]
        self.table.changed.add(_OPERATION_KEY.pack(b"m", seq))
        self.table.changed |= self._taken_keys(seq)
        self.taken.pop(seq, None)

    def _taken_keys(self, seq: int) -> set[bytes]:
        return {_TAKEN_KEY.pack(b"t", seq, at // CHUNK) for at in range(0, len(self.taken.get(seq, ())), CHUNK)}

    # ------------------------------------------------------------ freezing and recovery

    def _names(self) -> list[bytes]:
        """Returns the keys of all stored rows; none if there was never a bulk operation."""
        if not self.seq:
            return []
        keys = [_HEAD_KEY, *(_OPERATION_KEY.pack(b"m", seq) for seq in self.operations)]
        keys += [_REPLACEMENT_KEY.pack(b"r", seq, uid) for uid, found in self.replacements.items() for seq in found]
        return keys + [key for seq in self.taken for key in self._taken_keys(seq)]

    def _find(self, key: bytes) -> msgspec.Raw | None:
        row = self._row(key)
        return None if row is None else msgspec.Raw(row)

    def _row(self, key: bytes) -> bytes | None:
        if key == _HEAD_KEY:
            return _encode(_Head(self.seq, self.pending, self.made))
        if key[:1] == b"m":
            operation = self.operations.get(_OPERATION_KEY.unpack(key)[1])
            return None if operation is None else _encode(operation)
        if key[:1] == b"r":
            _, seq, uid = _REPLACEMENT_KEY.unpack(key)
            replacement = self.replacements.get(uid, {}).get(seq)
            return None if replacement is None else _encode(replacement)
        _, seq, chunk = _TAKEN_KEY.unpack(key)
        uids = self.taken.get(seq)
        return None if uids is None else _encode(uids[chunk * CHUNK : (chunk + 1) * CHUNK].tolist())

    def restore(self, rows: Mapping[bytes, msgspec.Raw]) -> None:
        """Loads the rows of a checkpoint. Raises msgspec.MsgspecError."""
        for key, row in sorted(rows.items()):
            if key == _HEAD_KEY:
                head = msgspec.msgpack.decode(row, type=_Head)
                self.seq, self.pending, self.made = head.seq, head.pending, head.made
            elif key[:1] == b"m":
                operation = msgspec.msgpack.decode(row, type=BulkOperation)
                self.operations[operation.seq] = operation
                self._index(operation)
                if not isinstance(operation, BulkEnd):
                    self.taken[operation.seq] = array("Q")
            elif key[:1] == b"r":
                self._await(_REPLACEMENT_KEY.unpack(key)[1], msgspec.msgpack.decode(row, type=Replacement))
            else:
                self.taken[_TAKEN_KEY.unpack(key)[1]].extend(msgspec.msgpack.decode(row, type=list[int]))

    def covers(self, take: int, seen: int, opened: Collection[int]) -> bool:
        """Tells whether an update still needs the snapshot that `take` made of a space. `seen`: the last operation that
        the space has followed."""
        operation = self.operations.get(take)
        if not isinstance(operation, BulkSnapshot) or not operation.update:
            return False
        return operation.update in opened or any(
            isinstance(end, BulkEnd) and end.update == operation.update for end in self.since(seen)
        )

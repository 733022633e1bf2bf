"""Older states, pinned for reading: finds the LVC that a space had at some time, and makes its pages from those of a
newer state.

Generators yield None where other work may run, as in node/reads/long_reads.py.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

from msgspec import UNSET

from lastgood_server.node.archive.deltas import StateRef
from lastgood_server.node.archive.gaps import GAP_MS
from lastgood_server.node.archive.step import OlderState
from lastgood_server.node.archive.store import Place
from lastgood_server.node.log.limits import POSITION_BITS
from lastgood_server.node.log.results import Refusal, SnapshotInfo
from lastgood_server.node.pages.damage import LocalCorruption
from lastgood_server.node.pages.heap import HeapFull
from lastgood_server.node.pages.page_table import Table
from lastgood_server.node.reads.changed_since import has_gone, is_unchanged
from lastgood_server.node.reads.pinned import PinnedVersion
from lastgood_server.node.rollback.catch_up import resolved
from lastgood_server.node.state.registry import Registry
from lastgood_server.node.state.space import MOMENT, SpaceState
from lastgood_server.node.state.space_cache import Deleted, SpaceFacts
from lastgood_server.node.tables.bulk import is_away
from lastgood_server.node.tables.log_clock import LogTime, shown
from lastgood_server.node.undo.record import UndoRecord
from lastgood_server.node.undo.window import UndoWindow
from lastgood_server.node.writes.catalogue import unknown_space
from lastgood_server.wal.checks import Corrupt

LEFT: Final = frozenset({"rollback", "import"})
BASES_MAX: Final = 64
PAGES_A_SLICE: Final = 256
NEAR_MS: Final = 1_000  # a sample that was current so shortly before a moment counts as the state of that moment
READ_BYTES_MAX: Final = 64 << 10  # of an undo record that is read only to learn its time


class Unwritten(NamedTuple):
    """The undo window no longer has the space's state at that time; the archive may have it. All changes after
    `lvc_max` came later."""

    uid: int
    lvc_max: int


def present(registry: Registry, space: SpaceFacts, at_ms: int) -> StateRef:
    """Returns the present state by reference. A packed space stays packed. Not right after a rollback: see
    `Table.finish_in_slices`."""
    heap, leaves = registry.spaces.frozen(space.uid)
    return StateRef(space.uid, space.name, space.lvc, space.epoch, space.size, at_ms, heap, leaves)


def left_since(space: SpaceFacts, lvc: int) -> Iterator[SnapshotInfo]:
    """Yields the snapshots that rollbacks and imports took of that state or of later ones, newest first. Skips
    snapshots of the present state, which a bulk rollback takes even of a space that it does not change."""
    for identity in reversed(space.snapshots.keys()):
        facts = space.snapshots[identity].facts
        if facts.lvc < lvc and facts.reason != MOMENT:
            return
        if facts.lvc < space.lvc and facts.reason in LEFT:
            yield facts


def left_at(space: SpaceFacts, lvc: int) -> SnapshotInfo | None:
    """Returns the newest of these snapshots that has the state of that LVC."""
    return next((facts for facts in left_since(space, lvc) if facts.lvc == lvc), None)


def of_snapshot(space: SpaceState, facts: SnapshotInfo) -> StateRef:
    """Returns the state of a snapshot, with the time at which it was taken."""
    leaves = space.snapshots[facts.id].leaves
    return StateRef(space.uid, space.name, facts.lvc, facts.epoch, facts.size, facts.created_ms, space.heap, leaves)


def taken_ms(space: SpaceState, lvc: int) -> int:
    """Returns the last time at which a snapshot was taken of the state of that LVC, 0 if there is none."""
    return max((place.until_ms for place in _places(space) if place.lvc == lvc), default=0)


def _places(space: SpaceState) -> Iterator[Place]:
    """Yields the states of the snapshots. A snapshot that a rollback has prepared holds a state from before its
    creation, so its time counts as unknown."""
    for snapshot in space.snapshots.values():
        at_ms = 0 if snapshot.facts.reason == MOMENT else snapshot.facts.created_ms
        yield Place(snapshot.facts.lvc, at_ms, at_ms)


def snapshots_from(space: SpaceState, lvc: int) -> list[StateRef]:
    """Returns snapshots from which that LVC may be reached, nearest first."""
    known = [snapshot.facts for snapshot in space.snapshots.values() if snapshot.facts.lvc >= lvc]
    return [of_snapshot(space, facts) for facts in sorted(known, key=lambda facts: facts.lvc)[:BASES_MAX]]


def lvc_at_index(space: SpaceFacts, window: UndoWindow, index: int) -> int | None:
    """Returns the LVC that the space had after that log entry; None if its undo window does not go back so far."""
    records = window.before((index + 1) << POSITION_BITS)
    return window.from_lvc + records if records or is_whole(space.log_seq, window) else None


def is_whole(log_seq: int, window: UndoWindow) -> bool:
    """Tells whether the undo window goes back to the creation of the space, which is at that log_seq."""
    return log_seq == 0 or (len(window) > 0 and window.entry(0).seq == 1)


def change(registry: Registry, window: UndoWindow, lvc: int) -> UndoRecord | None:
    """Returns the record of that change, if the undo window finds it quickly."""
    at = lvc - window.first_lvc
    if not 0 <= at < len(window) or window.entry(at).length > READ_BYTES_MAX:
        return None
    try:
        return registry.book.read(window, lvc)
    except (Corrupt, LocalCorruption):
        return None


def made_ms(registry: Registry, window: UndoWindow, lvc: int) -> int | None:
    """Returns when that change was made, if the undo window finds it quickly."""
    record = change(registry, window, lvc)
    return None if record is None else record.head.at_ms


def had(registry: Registry, name: str, at_ms: int) -> str | Refusal:
    """Returns the name by which to find the space that had this name then. Another space may have it now."""
    then, now = registry.clock.when(at_ms), registry.look_up(registry.spaces.uid_of(name))
    if now is not None and was_there(now, then):
        return name
    for _, uid, known in reversed(registry.gone):
        if known == name and was_there(registry.by_uid[uid], then):
            return Deleted(name, uid)
    if now is None:
        return unknown_space(name)
    if then.has(now.uid, now.created_ms):
        return Refusal(
            "not_found", f"there was no space {name!r} at {shown(at_ms)}: it was deleted, and restored later"
        )
    return Refusal("not_found", f"space {name!r} was made at {shown(now.created_ms)}, later than {shown(at_ms)}")


def was_there(space: SpaceFacts, then: LogTime) -> bool:
    """Tells whether the name led to the space then."""
    gone = has_gone(space, then.has, then.at_ms) or is_away(space.away, then.has)
    return then.has(space.uid, space.created_ms) and not gone


def lvc_at(registry: Registry, name: str, at_ms: int) -> Iterator[int | Unwritten | Refusal | None]:
    """Returns the LVC that the space had at that time, from the undo window."""
    space, then = registry.look_up(registry.spaces.uid_of(name)), registry.clock.when(at_ms)
    known = name if space is not None and was_there(space, then) else had(registry, name, at_ms)
    if space is None or known != name:
        another = Refusal("not_found", f"at {shown(at_ms)} another space had the name {name!r}")
        yield known if isinstance(known, Refusal) else another
        return
    yield from lvc_then(registry, space, then)


def lvc_then(registry: Registry, space: SpaceFacts, then: LogTime) -> Iterator[int | Unwritten | None]:
    """Does the same for a space that was there then."""
    if registry.bulk.reverts(space):
        # Each rollback that its undo window does not know yet takes a snapshot of the state before it. The next one may
        # push that out of its ring.
        space, left = registry.by_uid[space.uid], list[SnapshotInfo]()
        now = resolved(registry, space, lambda twin: left.append(twin.snapshots[twin.snapshot_seq].facts))
        later = (one.lvc for one in left if not then.had(one.index, one.created_ms))
        if (lvc := next(later, now.lvc)) > space.lvc:
            yield lvc
            return
    if is_unchanged(registry, space, then):
        yield space.lvc
        return
    window, book = registry.window_of(space.uid), registry.book
    low, high = window.first_lvc + window.before(then.first), window.first_lvc + window.before(then.stop)
    if low < high:  # it has to be read for a while, and may change meanwhile
        space = registry.by_uid[space.uid]
        window = space.window
    while low < high:  # the first change that came later
        middle = (low + high) // 2
        for _ in book.read_ahead(window, middle):
            yield None
            if registry.by_uid.get(space.uid) is not space or middle < window.first_lvc:
                yield Unwritten(space.uid, high - 1)
                return
        if book.read(window, middle).head.at_ms <= then.at_ms:
            low = middle + 1
        else:
            high = middle
        yield None
        if registry.by_uid.get(space.uid) is not space:
            yield Unwritten(space.uid, high - 1)
            return
        low = max(low, window.first_lvc)
    while low <= space.lvc and not window.entry(low - window.first_lvc).pages:  # maybe of a rollback of many spaces
        head = book.read(window, low).head
        if not then.had(head.raft_index, head.at_ms):
            break
        low += 1
    is_known = low > window.first_lvc or is_whole(space.log_seq, window) or book.reaches(window, then)
    yield low - 1 if is_known else Unwritten(space.uid, low - 1)


def sampled_at(at_ms: int, before: Place | None, after: Place | None) -> int | None:
    """Returns the LVC of the sample before a time, if it stands for the state of then. A later one never does."""
    if before is None or at_ms < before.made_ms:
        return None
    follows_soon = after is not None and 0 < after.made_ms <= before.until_ms + GAP_MS and at_ms < after.made_ms
    return before.lvc if follows_soon or at_ms <= before.until_ms + NEAR_MS else None


def nearest(
    space: str, at_ms: int, before: Place | None, after: Place | None, taken: Iterable[SnapshotInfo] = ()
) -> Refusal:
    """Makes the refusal of a time, which names the nearest states. `taken`: the snapshots of the space, oldest
    first."""
    told, before = [], _last_before(at_ms, before, taken)
    if before is not None:
        told.append(_moment(before.until_ms, before.lvc))
    if after is not None:
        told.append(_moment(after.made_ms, after.lvc))
    if not told:
        return Refusal("outside_window", f"nothing is kept of space {space!r} at {shown(at_ms)}")
    detail = f"space {space!r} is kept less finely at {shown(at_ms)}: the nearest moments are {' and '.join(told)}"
    return Refusal("outside_window", detail, dict(_near(before, after)))


def _last_before(at_ms: int, recorded: Place | None, taken: Iterable[SnapshotInfo]) -> Place | None:
    """Returns the last known state before that time. A snapshot may be nearer than the `recorded` one, and if a
    rollback left that snapshot, the state that came back counts: `or_before` must not undo that rollback."""
    found = recorded
    for facts in taken:
        if facts.reason != MOMENT and facts.created_ms <= at_ms and (recorded is None or facts.lvc >= recorded.lvc):
            found = Place(facts.lvc if facts.led_to is UNSET else facts.led_to, facts.created_ms, facts.created_ms)
    return found


def _moment(at_ms: int, lvc: int) -> str:
    """`at_ms`: 0 if the time is unknown."""
    return f"{shown(at_ms)} (lvc:{lvc})" if at_ms else f"lvc:{lvc}"


def beside(
    registry: Registry, space: SpaceState, lvc: int, recorded: Iterable[Place | None]
) -> tuple[Place | None, Place | None]:
    """Returns the nearest readable states before and after that LVC, including those of the archive."""
    now = resolved(registry, space)
    found = [*_places(now), *(Place(one, 0, 0) for one in (space.window.from_lvc, space.lvc, now.lvc))]
    found += [place for place in recorded if place is not None]
    before = max((place for place in found if place.lvc < lvc), default=None)
    return before, min((place for place in found if place.lvc > lvc), default=None)


def not_kept(space: SpaceState, lvc: int, before: Place | None, after: Place | None) -> Refusal:
    """Makes the refusal of an LVC that can't be read."""
    told = " and ".join(f"lvc:{place.lvc}" for place in (before, after) if place is not None)
    detail = f"LVC {lvc} of space {space.name!r} is not kept: the nearest are {told}"
    reach = {"oldest_lvc": space.window.from_lvc, "newest_lvc": space.lvc}
    return Refusal("outside_window", detail, {**reach, **_near(before, after)})


def _near(before: Place | None, after: Place | None) -> dict[str, int | None]:
    places = {"before_lvc": before, "after_lvc": after}
    return {name: None if place is None else place.lvc for name, place in places.items()}


def pin(registry: Registry, past: OlderState) -> Iterator[PinnedVersion | Refusal | None]:
    """Makes the pages of an older state and pins it like any other version."""
    base, pages = past.base, past.pages
    heap = base.heap
    full = Refusal("storage_full", f"the state of LVC {past.lvc} takes {len(pages)} pages, for which there is no room")
    if not registry.heaps.may_take(heap, len(pages)):
        yield full
        return
    table = Table(heap, base.leaves)
    for done, (page, content) in enumerate(pages.items(), 1):
        leaf, at = table.own(page >> 8), page & 255
        table.clear(leaf, at)
        if content != heap.zeros:
            try:
                slot = heap.alloc()
            except HeapFull:
                yield full
                return
            start = slot * heap.page_size
            heap.view[start : start + heap.page_size] = content
            leaf.slot_of[at] = slot
        leaf.version_of[at] = past.lvc  # an older one than that of `base`, which tells comparisons that it differs
        if done % PAGES_A_SLICE == 0:
            yield None
    name = base.name if registry.spaces.uids.get(base.name) == base.uid else Deleted(base.name, base.uid)
    yield PinnedVersion(name, base.uid, past.size, past.lvc, past.epoch, None, heap, table.leaves)

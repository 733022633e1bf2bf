"""Fills the archive, which has the state of every space at each second, and reads it. Runs on the node's loop; a thread
does the I/O.

About once a second it takes references to the spaces that have changed. A thread then writes the difference from each
new state to the one before (node/archive). No write waits for this, and apply never reads the archive, so nodes may
have different moments. With much to do, it runs less often.
"""

from __future__ import annotations

import asyncio
from array import array
from collections import OrderedDict
from collections.abc import Callable, Iterator
from functools import partial
from itertools import chain
from typing import Any, Final, TypeVar

from msgspec import UNSET

from lastgood_server.cluster.storage.disk_space import DiskWatch
from lastgood_server.cluster.storage.known_states import LARGE_LEAVES, KnownStates, copied
from lastgood_server.cluster.telemetry.logs import get_log
from lastgood_server.cluster.telemetry.metrics import Metrics
from lastgood_server.cluster.threads import Post, Threads, drained, in_thread
from lastgood_server.node.archive.deltas import Pair, StateRef
from lastgood_server.node.archive.rebuild import Past, Rebuild
from lastgood_server.node.archive.step import Back
from lastgood_server.node.archive.store import FOREVER_MS, LEVELS, Place
from lastgood_server.node.archive.worker import LEAST_BYTES, Archive, Loss, Room
from lastgood_server.node.log.results import Refusal
from lastgood_server.node.machine import StateMachine
from lastgood_server.node.reads import at_time as pasts
from lastgood_server.node.reads.long_reads import STEPS_BYTES_MAX, STEPS_MAX, few_back, finished
from lastgood_server.node.reads.pinned import PinnedVersion
from lastgood_server.node.state.packed import Brief
from lastgood_server.node.state.space import SpaceState
from lastgood_server.node.state.space_cache import Deleted
from lastgood_server.node.tables.lineage import JUMP
from lastgood_server.node.tables.log_clock import shown
from lastgood_server.node.undo.window import UndoWindow
from lastgood_server.node.writes.catalogue import is_receiving, unknown_space

log = get_log("cluster.archivist")

ARCHIVE: Final = "archive.sqlite"  # its file in the data folder
LOOK_MS: Final = 1_000
FAILED_S: Final = 10.0  # pause after an error
BUSY_S: Final = 0.002
PAIRS_AT_ONCE: Final = 64  # given to the thread
SMALL_PAIRS: Final = 4  # count as one
SPACES_A_TICK: Final = 16  # for each an undo record may have to be read from the disk
LARGE_BYTES: Final = 1 << 20
# After its work the thread pauses for this many times as long, because the event loop needs the GIL.
REST: Final = 20
MANY: Final = 128  # with more changed spaces than this since the last tick, the undo window soon overflows
REST_MANY: Final = 3  # the shorter pause in that case: otherwise the history of all spaces would have gaps
REST_S_MAX: Final = 1.0
MERGE_TICKS: Final = 16  # a tick does one part in so many of the due merges, so that it does not miss the next second
COMPARED_AT_ONCE: Final = 1_024  # spaces whose LVC is compared with the recorded one
ANCHORED_A_TICK: Final = 64  # spaces that an older release recorded last, and that get an anchor
PINNED_MAX: Final = 4  # older states that were rebuilt lately, because a long read comes in pieces
PINNED_S: Final = 20.0
DISK_SHARE: Final = 0.05  # share of the disk, if no size is configured
BYTES_MAX: Final = 10 << 30  # and at most this
DAY_S: Final = 86_400
# Disk space that the archive leaves free: this share of the disk, capped at these bytes, and at least twice what the
# node needs.
FREE_SHARE: Final = 0.05
FREE_BYTES: Final = 1 << 30

T = TypeVar("T")


def _present_lvc(window: UndoWindow, lvc: int) -> int:
    """LVC that this version has in the undo window. It differs after `lastgood recover`, which raises the LVC of the
    state where the window begins."""
    began = window.from_lvc
    return began if began > lvc and (began - lvc) % JUMP == 0 else lvc


def _is_in(window: UndoWindow, lvc: int) -> bool:
    """Tells whether the undo window goes back to that version."""
    return _present_lvc(window, lvc) >= window.from_lvc


class Archivist:
    """Records older states in the archive and finds them again. Loop thread only. `archive` belongs to the thread that
    this object starts."""

    def __init__(
        self,
        *,
        member: str,
        machine: StateMachine,
        archive: Archive,
        bytes_max: int | None,
        disks: DiskWatch,
        threads: Threads,
        post: Post,
        now: Callable[[], float],
        wall_ms: Callable[[], int],
        work_s: Callable[[], float],
    ) -> None:
        """`member`: this node's id. `bytes_max`: on the disk; None = a share of it. `work_s`: processor time of the
        calling thread."""
        self._member, self._machine, self._archive, self._disks = member, machine, archive, disks
        self._bytes_max, self._post, self._now, self._wall_ms = bytes_max, post, now, wall_ms
        self._work_s = work_s
        self._registry = machine.registry
        self._known = KnownStates(self._registry)
        self._pinned: OrderedDict[tuple[int, int], tuple[PinnedVersion, float]] = OrderedDict()
        self._at_ms = 0  # of the log's clock, in the last tick
        self._index = machine.applied_index  # in the last tick
        self._beginnings = self._losses = 0  # of the archive, as far as they are logged
        self._rest = REST
        self._whole_ms = FOREVER_MS  # every space that has changed since then is recorded, or is yet to be
        self._recording: set[int] = set()  # uids of the spaces that this tick records; under load it takes minutes
        self._before_ms = 0  # their changes came after this time
        self._may_have_missed = True  # changes that `take_changes` does not tell: before a start, or in a copied state
        self._sure_ms = 0  # every state that was recorded last was current until then, at least; 0 if unknown
        self._is_sure = False  # whether the last tick was told all changes until its time
        self._unanchored = array("Q")  # uids
        self._pool = threads.pool(1, name="archive")
        machine.take_changes()  # counts changes from here on

    # ------------------------------------------------------------ the thread

    async def _do(self, work: Callable[[], T]) -> T:
        return await in_thread(self._pool.submit, self._post, work)

    async def _do_gently(self, work: Callable[[], T]) -> T:
        """Runs work in the thread, and then pauses. For background work."""

        def timed() -> tuple[T, float]:
            started = self._work_s()
            return work(), self._work_s() - started

        found, took_s = await self._do(timed)
        await asyncio.sleep(min(self._rest * took_s, REST_S_MAX))
        return found

    def stop(self) -> None:
        """Writes everything that is known, and closes the archive. Blocks until the thread has ended."""
        self._pool.submit(partial(self._archive.flush, self._sure_ms))
        self._pool.submit(self._archive.close)
        self._pool.shutdown()
        self._known.clear()
        self.forget()

    # ------------------------------------------------------------ recording

    async def run(self) -> None:
        while True:
            await asyncio.sleep((LOOK_MS - (self._wall_ms() - self._tick_ms()) % LOOK_MS) / 1000)
            try:
                await self.tick()
            except Exception as error:  # no error of the archive may stop the node
                log.error("archive.failed", error=error)
                self._forget_known()
                self._recording = set()
                await asyncio.sleep(FAILED_S)

    def _tick_ms(self) -> int:
        """Time of this node's tick within each second. It differs between nodes, because writes wait for a majority."""
        configuration = self._machine.registry.configuration
        members = [] if configuration is None else [member.id for member in configuration.members]
        return LOOK_MS * members.index(self._member) // len(members) if self._member in members else 0

    async def tick(self) -> None:
        """Records the changes since the last tick, and tidies the archive."""
        room = self._room()
        while await self._do_gently(partial(self._archive.tidy, self._at_ms, room, self._sure_ms)):
            pass
        for _ in range(-(-self._archive.merges_due // MERGE_TICKS)):
            await self._do_gently(partial(self._archive.merge, self._at_ms))
        if self._archive.beginnings != self._beginnings:
            self._beginnings = self._archive.beginnings
            self._forget_known()
            log.warning("archive.begins_anew", room=room.nbytes)
        await self._look()
        await self._quiet()
        self._log_losses()
        for key, (_, until_s) in list(self._pinned.items()):
            if until_s < self._now():
                del self._pinned[key]

    def _log_losses(self) -> None:
        """Logs the last loss since the last tick, and how many there were."""
        losses, loss = self._archive.losses, self._archive.last_loss
        if loss is not None and losses != self._losses:
            space = self._registry.look_up(loss.uid)
            since, until = (shown(at_ms) if at_ms else None for at_ms in (loss.since_ms, loss.until_ms))
            facts = {"reason": loss.reason, "space": space and space.name, "since": since, "until": until}
            log.warning("archive.history_lost", **facts, losses=losses - self._losses)
            self._losses = losses

    def _room(self) -> Room:
        """Bytes that the archive may take now. When the disk fills up, the archive shrinks first."""
        disk = self._disks.own
        share = min(int(disk.total_bytes * DISK_SHARE), BYTES_MAX)
        wanted = share if self._bytes_max is None else self._bytes_max
        spared = max(2 * disk.needed_bytes, min(int(disk.total_bytes * FREE_SHARE), FREE_BYTES))
        free = disk.free_bytes - spared
        return Room(min(wanted, self._archive.nbytes + free), free)

    def _lack(self) -> str:
        return "disk space" if self._bytes_max is None or self._bytes_max >= LEAST_BYTES else "archive_bytes"

    async def _look(self) -> None:
        await self._quiet()
        if not self._machine.wall_ms:  # the state was just loaded, and the next entry tells the time
            return
        missed = await self._missed() if self._may_have_missed and self._archive.is_open else set()
        before_ms = self._before_ms = self._recorded_ms
        self._at_ms = self._machine.wall_ms  # the log's clock can go back too, if it was wrong
        before_index, self._index = self._index, self._machine.applied_index
        changes = self._recording = self._machine.take_changes() | missed | set(self._unanchored[-ANCHORED_A_TICK:])
        del self._unanchored[-ANCHORED_A_TICK:]
        self._sure_ms = before_ms if self._is_sure else self._sure_ms
        # A bulk rollback has ended the states of spaces that are yet to follow it.
        self._is_sure = not (self._may_have_missed or self._registry.bulk.pending)
        self._rest = REST if len(changes) <= MANY else REST_MANY
        self._whole_ms = min(self._whole_ms, self._at_ms) if self._archive.is_open else FOREVER_MS
        pairs: list[Pair] = []
        others = 0
        for uid in changes if self._archive.is_open else ():
            if (pair := self._known.after_small_saves(uid)) is not None:
                pairs.append(pair)
            else:
                others += 1
                await self._pause(others)
                # Packed spaces have no unfinished leaves.
                while (space := self._registry.spaces.objects.get(uid)) is not None and space.table.finish_some():
                    await asyncio.sleep(0)
                    await self._quiet()
                pairs += self._pairs(uid, before_ms)
            if len(pairs) + (SMALL_PAIRS - 1) * others >= SMALL_PAIRS * PAIRS_AT_ONCE:
                await self._record(pairs, before_index, before_ms)
                await self._quiet()
                pairs, others = [], 0
        await self._record(pairs, before_index, before_ms)
        self._recording = set()
        self._sure_ms = self._at_ms if self._is_sure else self._sure_ms
        if changes:
            self._known.expire(self._at_ms)

    async def _missed(self) -> set[int]:
        """Returns the spaces whose present state is not the one recorded last, and the large ones, whose state must be
        known before they change."""
        self._may_have_missed, self._unanchored = False, array("Q")
        self._sure_ms = await self._do(partial(self._archive.flush, self._sure_ms))
        found, uid = set(), 0
        while rows := await self._do_gently(partial(self._archive.spaces, uid, COMPARED_AT_ONCE)):
            await self._quiet()
            spaces = self._registry.spaces
            for uid, lvc, is_of_older_release in rows:
                packed = spaces.packed(uid)
                space = spaces.objects.get(uid) if packed is None else packed.row
                if space is not None and space.lvc != lvc:
                    found.add(uid)
                elif space is not None and is_of_older_release:
                    self._unanchored.append(uid)
        await self._quiet()
        objects = self._registry.spaces.objects
        return found | {uid for uid, space in objects.items() if len(space.table.leaves) > LARGE_LEAVES}

    @property
    def _recorded_ms(self) -> int:
        """Time until which all changes are recorded."""
        return self._before_ms if self._recording else max(self._at_ms, self._machine.went_on_ms - 1)

    def _is_unchanged(self, uid: int, at_ms: int) -> bool:
        """Tells whether a space of which nothing is recorded has surely not changed since that time."""
        return at_ms >= self._whole_ms and uid not in self._recording and not self._machine.is_unrecorded(uid)

    async def _pause(self, number: int) -> None:
        """Lets other work run after every few spaces, and waits until the state may be read."""
        if number % SPACES_A_TICK == 0:
            await asyncio.sleep(0)
        await self._quiet()

    async def _quiet(self) -> None:
        """Waits until no entry is half applied. If the state was replaced meanwhile, drops what was known of the old
        one."""
        while self._machine.busy:
            await asyncio.sleep(BUSY_S)
        if self._machine.registry is not self._registry:
            self._forget_known()
            self._registry = self._machine.registry
            self._known = KnownStates(self._registry)
            self.forget()

    def _forget_known(self) -> None:
        """Drops all known states, because changes may have been missed."""
        self._known.clear()
        self._whole_ms, self._may_have_missed, self._is_sure = FOREVER_MS, True, False

    def _pairs(self, uid: int, before_ms: int) -> list[Pair]:
        registry = self._registry
        space, older = registry.look_up(uid), self._known.get(uid)
        if space is None or is_receiving(space.name):
            self._known.pop(uid)
            return []
        if older is not None and older.lvc == space.lvc:
            return []
        present = self._signed(space, pasts.present(registry, space, self._machine.wall_ms))
        self._known.put(newer := copied(present))
        if older is None:
            return [Pair(present, None, 0)]
        until_ms = self._until_ms(space, older, before_ms)
        left = next(pasts.left_since(space, older.lvc + 1), None)
        if left is None:
            return [Pair(newer, older, until_ms)]
        # Records the state before a rollback separately. Its difference to the present state may be too large, and
        # users need it to find out what went wrong.
        between = self._signed(space, pasts.of_snapshot(registry.by_uid[uid], left))
        return [Pair(between, older, until_ms), Pair(newer, between, self._until_ms(space, between, left.created_ms))]

    def _signed(self, space: Brief | SpaceState, state: StateRef) -> StateRef:
        """Adds the author of a state and the time at which it was made, as far as these are known. A tick that takes
        long sees a state long after that time."""
        made = pasts.change(self._registry, self._registry.window_of(state.uid), state.lvc)
        if made is not None:
            return state._replace(author=made.author, at_ms=made.head.at_ms)
        left = pasts.left_at(space, state.lvc - 1)
        return state if left is None or left.led_to is UNSET else state._replace(at_ms=left.created_ms)

    def _until_ms(self, space: Brief | SpaceState, older: StateRef, unchanged_ms: int) -> int:
        """Returns a time until which an older state lasted. `unchanged_ms`: apply had not changed the space by then. A
        bulk rollback before that time may still have ended the state, if the space followed it later."""
        until_ms, window = max(unchanged_ms, older.at_ms), self._registry.window_of(older.uid)
        left = pasts.left_at(space, older.lvc)
        if left or self._at_ms - until_ms > 2 * LOOK_MS:
            if (changed_ms := pasts.made_ms(self._registry, window, older.lvc + 1)) is not None:
                return max(older.at_ms, changed_ms - 1)
            if left and older.lvc < window.from_lvc:  # else a large write followed
                return max(older.at_ms, left.created_ms - 1)
        return until_ms

    async def _record(self, pairs: list[Pair], before_index: int, before_ms: int) -> None:
        """Records the pairs. For a state whose predecessor was not known, it first asks the archive for that."""
        unknown = [newer for newer, older, _ in pairs if older is None]
        pairs = [pair for pair in pairs if pair.older is not None]
        places = await self._do_gently(partial(self._archive.meet, unknown)) if unknown else []
        for number, (newer, recorded) in enumerate(zip(unknown, places, strict=True), 1):
            await self._pause(number)
            pairs += await self._resumed(newer, recorded, before_index, before_ms)
            if newer.size > LARGE_BYTES:  # the older state takes as much disk space until it is written
                await self._do_gently(partial(self._archive.record, pairs))
                pairs = []
        if pairs:
            await self._do_gently(partial(self._archive.record, pairs))

    async def _resumed(self, newer: StateRef, recorded: Place | None, before_index: int, before_ms: int) -> list[Pair]:
        """Returns the pairs with which the archive goes on from the state that it recorded last, or begins a chain."""
        if recorded is not None and recorded.lvc > newer.lvc:  # the node replays its journal
            self._known.pop(newer.uid)
            return []
        known = self._known.get(newer.uid)
        head = known or copied(newer)  # only this task changes what is known
        if recorded is not None and recorded.lvc == newer.lvc:
            head = head._replace(at_ms=recorded.made_ms)
            if known is not None:
                self._known.put(head)
            return [Pair(head, None, 0)]
        bridge = await self._bridge(newer, recorded, before_index, before_ms)
        if bridge is None or bridge.older is None:
            return [Pair(head, None, self._sure_ms)]
        older = copied(bridge.older)
        return [Pair(older, None, self._sure_ms), Pair(head, older, bridge.until_ms)]

    async def _bridge(self, newer: StateRef, recorded: Place | None, before_index: int, before_ms: int) -> Pair | None:
        """Finds the state before `newer` if it is not in memory, because the node has just started or the space has not
        changed for long. The undo window may have it."""
        registry = self._registry
        space = registry.look_up(newer.uid)
        if space is None:
            return None
        window = registry.window_of(newer.uid)
        if recorded is not None and (left := pasts.left_at(space, recorded.lvc)) is not None:
            before = pasts.of_snapshot(registry.by_uid[newer.uid], left)._replace(at_ms=recorded.made_ms)
            return Pair(newer, before, self._until_ms(space, before, left.created_ms - 1))
        if recorded is None or not _is_in(window, recorded.lvc):  # a new chain of deltas begins
            lvc = pasts.lvc_at_index(space, window, before_index)
            if lvc is None or lvc >= newer.lvc or space.created_ms > newer.at_ms - 2 * LOOK_MS:
                return None
            made_ms = pasts.made_ms(registry, window, lvc) or (before_ms if lvc else space.created_ms)
            recorded = Place(lvc, made_ms, 0)
        lvc = _present_lvc(window, recorded.lvc)
        steps = few_back(registry, newer, lvc)
        if steps and steps[-1].lvc == lvc:  # as with nearly all of very many spaces, which then stay packed
            pages = {page: content for step in steps for page, content in step.pages}
            past = Past(newer, recorded.lvc, newer.epoch, steps[-1].size, pages)
            pinned = await self._drained(lambda: pasts.pin(registry, past))
            if isinstance(pinned, Refusal):
                return None
            before = newer._replace(
                lvc=past.lvc, size=past.size, at_ms=recorded.made_ms, leaves=pinned.leaves, author=0
            )
            return Pair(newer, before, max(steps[-1].newer_ms - 1, before.at_ms))
        changed_ms = pasts.made_ms(registry, window, lvc + 1)
        older = await self._from_window(registry.by_uid[newer.uid], recorded)
        if older is None:
            return None
        if changed_ms is None:  # after a recovery only the LVC has changed
            changed_ms = older.at_ms + 1 if lvc == older.lvc else newer.at_ms
        return Pair(newer, older, max(changed_ms - 1, older.at_ms))

    async def _from_window(self, space: SpaceState, place: Place) -> StateRef | None:
        lvc = _present_lvc(space.window, place.lvc)
        name = space.name if space.gone is None else Deleted(space.name, space.uid)  # another space may have the name
        pinned = await self._drained(lambda: self._machine.past_slices(name, lvc))
        if isinstance(pinned, Refusal) or pinned.uid != space.uid:
            return None
        return StateRef(
            space.uid, space.name, place.lvc, pinned.epoch, pinned.size, place.made_ms, pinned.heap, pinned.leaves
        )

    async def _drained(self, begin: Callable[[], Iterator[Any]]) -> Any:
        await self._quiet()
        return await drained(begin(), self._now, self._quiet)

    # ------------------------------------------------------------ reading

    async def lvc_at(self, name: str, at_ms: int) -> int | Refusal:
        """LVC of a space at a time, to the second; or a refusal with the nearest moments. May raise Corrupt."""
        found = await self._drained(lambda: pasts.lvc_at(self._machine.registry, name, at_ms))
        if not isinstance(found, pasts.Unwritten):
            return found  # type: ignore[no-any-return]
        is_unchanged, recorded_ms = self._is_unchanged(found.uid, at_ms), self._recorded_ms
        before, after = await self._do(partial(self._archive.around, found.uid, at_ms))
        known, space = self._known.get(found.uid), self._registry.by_uid.get(found.uid)
        if before is None and after is None and known is None and is_unchanged:
            return found.lvc_max
        if known is not None:
            place = Place(known.lvc, known.at_ms, FOREVER_MS)
            if place.made_ms <= at_ms:
                before = place
            elif after is None:
                after = place
        is_open = before is not None and before.until_ms == FOREVER_MS
        if before and space and is_open and _present_lvc(space.window, before.lvc) < found.lvc_max:
            # The newest recorded state has ended, by changes that the undo window no longer has.
            left = pasts.left_at(space, before.lvc)
            until_ms = recorded_ms if known is not None and known.lvc == before.lvc and left is None else 0
            before = before._replace(until_ms=max(before.made_ms, until_ms, pasts.taken_ms(space, before.lvc)))
            after = after or Place(found.lvc_max, 0, 0)
        taken = [] if space is None else [one.facts for one in space.snapshots.values()]
        lvc = pasts.nearest(name, at_ms, before, after, taken)
        if isinstance(lvc, Refusal) and not self._archive.is_open:
            return Refusal(lvc.code, f"{lvc.detail}: node {self._member} has no archive, for lack of {self._lack()}")
        if isinstance(lvc, int) and space is not None and lvc != space.lvc and await self.pin(name, lvc) is None:
            # The archive no longer has all differences to that state.
            return pasts.nearest(name, at_ms, *await self.beside(name, lvc), taken)
        return lvc

    async def changed_since(self, unsure: list[tuple[str, int, int]], at_ms: int) -> list[str]:
        """Names of spaces that may have changed since a time. `unsure`: (name, uid, LVC) of spaces with an empty undo
        window."""
        unchanged = {uid for _, uid, _ in unsure if self._is_unchanged(uid, at_ms)}
        recorded = await self._do(lambda: [self._archive.newest(uid) for _, uid, _ in unsure])
        return [
            name
            for (name, uid, lvc), place in zip(unsure, recorded, strict=True)
            if (uid not in unchanged if place is None else place.lvc != lvc or place.made_ms > at_ms)
        ]

    async def pin(self, name: str, lvc: int) -> PinnedVersion | Refusal | None:
        """Pins the state right after that LVC, which the undo window no longer has. None if the archive lacks it too.

        Raises RottenSlot.
        """
        await self._quiet()
        space = self._registry.by_name.get(name)
        if space is None:
            return unknown_space(name)
        known = self._pinned.get((space.uid, lvc))
        if known is None:
            for base in (await self._base(space), *pasts.snapshots_from(space, lvc)):
                if base is not None and (pinned := await self._rebuilt(Rebuild(base, lvc, from_anchor=False))):
                    return pinned
            await self._drained(lambda: chain(finished(self._registry, name), [True]))
            space = self._registry.by_name.get(name)
            if space is None:
                return unknown_space(name)
            return await self._rebuilt(Rebuild(pasts.present(self._registry, space, 0), lvc, from_anchor=True))
        self._keep_pinned(known[0])
        return known[0]

    async def _rebuilt(self, rebuild: Rebuild) -> PinnedVersion | Refusal | None:
        """Rebuilds a state, and checks all of it."""
        while (past := await self._do(partial(self._archive.step, rebuild))) is not None:
            pinned: PinnedVersion | Refusal = await self._drained(partial(pasts.pin, self._registry, past))
            if isinstance(pinned, Refusal):
                return pinned
            rebuild.base = past.base._replace(size=past.size, leaves=pinned.leaves, copy=None)
            if rebuild.checksum is None:
                continue
            if rebuild.checksum and rebuild.checksum != await self._do(rebuild.base.checksum):
                await self._do(partial(self._archive.lose, Loss("damaged", pinned.uid)))
                return None
            self._keep_pinned(pinned)
            return pinned
        return None

    async def beside(self, name: str, lvc: int) -> tuple[Place | None, Place | None]:
        """Nearest states before and after that LVC that this node can read."""
        await self._quiet()
        space = self._registry.by_name.get(name)
        if space is None:
            return None, None
        recorded = await self._do(partial(self._archive.beside, space.uid, lvc))
        await self._quiet()
        return pasts.beside(self._registry, space, lvc, recorded)

    async def made_ms(self, name: str, lvc: int) -> int | None:
        """Time at which that state was made, to the second, if it was recorded."""
        before, _ = await self.beside(name, lvc + 1)
        return before.made_ms if before is not None and before.lvc == lvc and before.made_ms else None

    async def author(self, uid: int, lvc: int) -> int:
        """Number of the author of that version; 0 if unknown."""
        return await self._do(partial(self._archive.author, uid, lvc))

    async def authors(self, uid: int, after: int, upto: int) -> list[tuple[int, int]]:
        """See `Store.authors`."""
        return await self._do(partial(self._archive.authors, uid, after, upto))

    async def not_kept(self, name: str, lvc: int) -> Refusal:
        """Refusal for a state that neither the undo window nor the archive has."""
        before, after = await self.beside(name, lvc)
        space = self._registry.by_name.get(name)
        return unknown_space(name) if space is None else pasts.not_kept(space, lvc, before, after)

    async def steps_back(self, pinned: PinnedVersion) -> list[Back]:
        """Consecutive states before that one, newest first, as far as the archive has them. Raises RottenSlot."""
        base = StateRef(pinned.uid, pinned.space, pinned.lvc, pinned.epoch, pinned.size, 0, pinned.heap, pinned.leaves)
        bounds = {"steps_max": STEPS_MAX, "bytes_max": STEPS_BYTES_MAX}
        return await self._do(partial(self._archive.steps_back, base, **bounds))

    async def take(self, past: Past) -> PinnedVersion | Refusal:
        """Rebuilds the pages of an older state on this node, and keeps it for a while."""
        pinned: PinnedVersion | Refusal = await self._drained(lambda: pasts.pin(self._registry, past))
        if not isinstance(pinned, Refusal):
            self._keep_pinned(pinned)
        return pinned

    def _keep_pinned(self, pinned: PinnedVersion) -> None:
        key = pinned.uid, pinned.lvc
        self._pinned[key] = pinned, self._now() + PINNED_S
        self._pinned.move_to_end(key)
        if len(self._pinned) > PINNED_MAX:
            self._pinned.popitem(last=False)

    def forget(self) -> None:
        """Drops rebuilt states. The next read rebuilds them."""
        self._pinned.clear()

    async def _base(self, space: SpaceState) -> StateRef | None:
        """Last recorded state of a space, from which the differences lead back."""
        known = self._known.get(space.uid)
        if known is not None:
            return known
        recorded = await self._do(partial(self._archive.newest, space.uid))
        if recorded is None:
            return None
        await self._quiet()
        if recorded.lvc == space.lvc:
            return pasts.present(self._registry, space, recorded.made_ms)
        return await self._from_window(space, recorded)

    # ------------------------------------------------------------ extent

    async def reach(self, name: str) -> list[int | None] | Refusal:
        """Times since when the space can be restored to each change, second, minute, hour and day."""
        await self._quiet()
        space = self._registry.by_name.get(name)
        if space is None:
            return unknown_space(name)
        changes = space.created_ms if pasts.is_whole(space.log_seq, space.window) else None
        if changes is None:
            changes = pasts.made_ms(self._registry, space.window, space.window.first_lvc)
        recorded = await self._do(partial(self._archive.newest, space.uid))
        found = [changes]
        # Until the next tick, the file does not know of a gap behind its newest state.
        if recorded is None or not (self._known.get(space.uid) or _is_in(space.window, recorded.lvc)):
            return found * (1 + len(LEVELS))
        for since in await self._do(partial(self._archive.reach, space.uid)):
            known = [at_ms for at_ms in (found[-1], since, recorded.made_ms) if at_ms is not None]
            found.append(min(known, default=None))
        return found + found[-1:] * (1 + len(LEVELS) - len(found))

    def shortest(self) -> tuple[int, str | None]:
        """Seconds, at most a day, for which the archive has each second of every space; and the space that has less,
        because it takes most of the room."""
        at_ms, uid = self._archive.thinned
        space = self._registry.by_uid.get(uid)
        seconds = (self._at_ms - at_ms) // 1000
        return (seconds, space.name) if space is not None and 0 <= seconds < DAY_S else (DAY_S, None)

    def sample(self, metrics: Metrics) -> None:
        metrics.set("archive_bytes", self._archive.nbytes)
        metrics.add("archive_losses", self._archive.losses - metrics.counters["archive_losses"])
        metrics.set("archive_seconds", self.shortest()[0])

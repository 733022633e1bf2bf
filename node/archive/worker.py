"""The archive as its thread has it: two files, which share one limit of disk space and answer together.

The file of changes (node/archive/runs.py) has each change of all spaces, and the states up to `exact_bytes_max`. The
file of samples (node/archive/store.py) has larger states, one of each second.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from itertools import islice, pairwise
from typing import Any, Final, Literal, NamedTuple, TypeVar

from msgspec.structs import replace

from lastgood_server.node.archive import lookup, run_lookup
from lastgood_server.node.archive.blocks import DamagedBlock
from lastgood_server.node.archive.database import Database
from lastgood_server.node.archive.deltas import BrokenDelta, Chain, Pair, StateRef
from lastgood_server.node.archive.file import Connect, File
from lastgood_server.node.archive.forgetting import STEP_SHARE, Forgetting
from lastgood_server.node.archive.gaps import APART_MS_MAX, Gap, Kind
from lastgood_server.node.archive.rebuild import Rebuild
from lastgood_server.node.archive.run import HAS_STATE
from lastgood_server.node.archive.runs import Runs
from lastgood_server.node.archive.sampling import Room, Samples
from lastgood_server.node.archive.shelves import (
    DAYS,
    FINENESS,
    FOREVER_MS,
    IMAGES,
    KEPT_MS,
    LEVELS,
    MINUTE_MS,
    Batch,
    Cut,
    Fate,
    Reason,
    Shares,
    Shelves,
)
from lastgood_server.node.archive.step import Authored, Back, OlderState, add_authors
from lastgood_server.node.archive.store import Place
from lastgood_server.node.pages.digest import Buffer
from lastgood_server.wal.disk import Disk

CHANGES_FILE: Final = "changes.sqlite"
SAMPLES_FILE: Final = "archive.sqlite"
LEAST_BYTES: Final = 4 << 20  # with a lower limit the node keeps no archive
SLACK: Final = 8  # one part in this many of a file may stay free for new rows
COMMIT_BYTES: Final = 2 << 20  # thinned for one commit, which writes whole pages and syncs them
EXTRA_MEASURED_MS: Final = 10 * MINUTE_MS  # measuring the extra detail scans an index, so the result is reused
NOWHERE: Final[tuple[Place | None, Place | None]] = (None, None)

T = TypeVar("T")


class Loss(NamedTuple):
    """History that was lost before its time: that of a space, or with uid 0 of all. Times are 0 where open or
    unknown."""

    reason: Literal["gap", "no_room", "damaged"]
    uid: int = 0
    since_ms: int = 0
    until_ms: int = 0


class Coverage(NamedTuple):
    """What a node lacks of a range of versions, newest first. `is_final`: it does not expect to fetch any of that.
    `oldest_lvc`: where its history of the space begins, FOREVER_MS if it has none. `is_lost`: some of it is missing
    although it has not expired. `copy_age_s`: the time since it last stored another member's history of the space."""

    holes: list[tuple[int, int]]
    is_final: bool
    oldest_lvc: int = FOREVER_MS
    is_lost: bool = False
    copy_age_s: float = float("inf")


class Archive:
    """The archive of one node. All calls run on one thread; others may read the attributes."""

    def __init__(self, disk: Disk, folder: str, connect: Connect = sqlite3.connect) -> None:
        self.losses = 0  # how often history was lost before its time
        self.last_loss: Loss | None = None
        self.last_damage = ""
        self.changes = File(disk, folder, CHANGES_FILE, connect, Runs, self._damaged)
        self.samples = File(disk, folder, SAMPLES_FILE, connect, Samples, self._damaged)
        self.files = self.changes, self.samples
        self._shelves = _Guarded(self.changes), _Guarded(self.samples)
        self._forgetting = Forgetting()
        self.room = Room(0, 0)
        self.changes_ms = KEPT_MS[0]  # the age at which extra detail expires
        self._extra_bytes = 0
        self._extra_measured_ms = 0
        self._changes_bytes = 0  # in use, when it was last looked at
        self._owed_bytes = 0  # to be thinned for the last period
        self._thinning: Shelves | None = None  # the file of the last batch
        self._uncommitted_bytes = 0  # thinned since the last commit

    def lose(self, loss: Loss) -> None:
        """Counts a loss."""
        self.last_loss = loss
        self.losses += 1

    def _damaged(self, error: Exception) -> None:
        self.last_damage = str(error)
        self.lose(Loss("damaged"))
        if isinstance(error, DamagedBlock) and error.key:
            self.changes.do(partial(Runs.discard, key=error.key), None)

    @property
    def failures(self) -> int:
        return self.changes.failures + self.samples.failures

    @property
    def is_open(self) -> bool:
        return self.changes.opened is not None

    @property
    def nbytes(self) -> int:
        """Bytes on the disk."""
        return self.changes.nbytes + self.samples.nbytes

    @property
    def is_behind(self) -> bool:
        """Whether thinning must go on before the next period is written, or the files would grow and grow."""
        return self._owed_bytes > 0 and self.nbytes > self.room.nbytes

    def fit(self, room: Room, now_ms: int = 0, *, erases: bool = False) -> None:
        """Opens the files if necessary, and takes note of their size limit. `erases`: overwrite deleted rows."""
        self.room = room
        if room.nbytes < LEAST_BYTES:
            return
        for file in self.files:
            file.now_ms, file.erases = now_ms, erases
            file.growth_bytes_max = room.growth_bytes_max // (2 * len(self.files))  # a page goes to the log first
            file.open()
            file.do(partial(Database.limit_growth, nbytes=file.growth_bytes_max), None)
            if room.free_bytes <= 0:
                file.do(_empty_log, None)
        if self.samples.opened is not None and self.samples.opened.is_new:
            self.samples.opened.is_new = not self.changes.do(_list_all_samples, False)
        self.changes.do(lambda runs: runs.gaps.sum_up(), None)
        used, self.changes.nbytes = self.changes.do(Database.sizes, (0, 0))
        self._owed_bytes += len(LEVELS) * max(0, used - self._changes_bytes) if self._changes_bytes else 0
        self._changes_bytes = used
        _, self.samples.nbytes = self.samples.do(Database.sizes, (0, 0))
        if self.samples.opened is not None:
            self.samples.opened.room, self.samples.opened.others_bytes = room, used
            self.samples.opened.changes_ms = self.changes_ms
            self.samples.opened.extra_bytes = partial(self._measure_extra_bytes, now_ms)

    def _measure_extra_bytes(self, now_ms: int) -> int:
        """Returns the approximate size of the extra detail. Runs within a task of the file of samples."""
        if self.samples.opened is not None and abs(now_ms - self._extra_measured_ms) >= EXTRA_MEASURED_MS:
            before_ms = now_ms - KEPT_MS[0]
            self._extra_bytes = self.samples.opened.detail_bytes(before_ms)
            self._extra_bytes += self.changes.do(partial(Runs.detail_bytes, before_ms=before_ms), 0)
            self._extra_measured_ms = now_ms
        return self._extra_bytes

    def close(self) -> None:
        """Writes what waits, and closes the files."""
        self.samples.do(Samples.flush_all, None)
        for file in self.files:
            file.close()

    # ------------------------------------------------------------ gaps

    def sample(self, pairs: list[Pair], exact_bytes_max: int) -> None:
        """See `Samples.record`."""

        def with_end(samples: Samples, first: Pair) -> Pair:
            """Adds until when the last sample before a new chain has lasted."""
            uid, newest = first.newer.uid, samples.newest(first.newer.uid)
            if newest is None or newest.lvc == first.newer.lvc:
                return first
            return first._replace(until_ms=self.changes.do(partial(run_lookup.lasted_ms, uid=uid, lvc=newest.lvc), 0))

        def work(samples: Samples) -> list[Gap]:
            samples.exact_bytes_max = exact_bytes_max
            samples.record([pair if pair.older is not None else with_end(samples, pair) for pair in pairs])
            gaps, samples.gaps = samples.gaps, []
            return gaps

        for gap in self.samples.do(work, []):
            self.note_unsampled(gap)

    def note_unsampled(self, gap: Gap) -> None:
        if gap.until_ms - gap.since_ms > APART_MS_MAX[-1]:
            self.changes.do(partial(_list, gaps=[gap], kinds=[Kind.SAMPLES]), None)
            self._commit()
        else:  # a few seconds are not worth the anchor that filling them may cost
            self.give_up(gap, Kind.SAMPLES)

    def note_gaps(self, gaps: list[Gap], until_ms: int) -> None:
        """Lists changes that were missed after the last period and before that time."""
        if gaps and (runs := self.changes.opened) is not None:
            self.list_gaps([gap._replace(since_ms=runs.recorded.until_ms, until_ms=until_ms) for gap in gaps])

    def list_gaps(self, gaps: list[Gap]) -> None:
        """Lists gaps in both files, so that they are fetched."""

        def without_sampled_time(samples: Samples) -> list[Gap]:
            """Releases before 0.6.0 recorded only samples, which are complete until their end or the last change."""
            older_ms, runs = samples.recorded_ms, self.changes.opened
            if not older_ms or runs is None or all(gap.low for gap in gaps):
                return gaps
            for fineness in FINENESS[1:]:
                self._shorten(0, [fineness], samples.complete_since_ms(fineness - 1), "upgrade")
            sampled = [(gap, None if gap.low else samples.newest(gap.uid)) for gap in gaps]
            return [
                gap._replace(since_ms=gap.until_ms)
                if (not gap.low and gap.until_ms - older_ms <= MINUTE_MS) or (newest and newest.lvc >= gap.high)
                else gap
                for gap, newest in sampled
            ]

        gaps = self.samples.do(without_sampled_time, gaps)
        self.changes.do(partial(_list, gaps=gaps, kinds=[Kind.CHANGES, Kind.SAMPLES]), None)

    def give_up(self, gap: Gap, kind: Kind) -> None:
        """Notes that a gap will not be filled."""
        span_ms = gap.until_ms - gap.since_ms
        if kind is Kind.SAMPLES:  # lost changes stay listed instead
            self._shorten(0, [level for level in FINENESS[1:] if span_ms > APART_MS_MAX[level]], gap.until_ms, "gap")
        if gap.low >= 0 and span_ms > APART_MS_MAX[-1]:
            self.lose(Loss("gap", gap.uid, gap.since_ms, gap.until_ms))

    def _shorten(self, uid: int, levels: list[int], since_ms: int, reason: Reason) -> None:
        for level in levels:
            self.changes.do(partial(Runs.shorten, uid=uid, level=level, since_ms=since_ms, reason=reason), None)

    def coverage(self, uid: int, low: int, high: int) -> Coverage:
        """Tells which changes after the version `low`, up to `high`, this node knows nothing about."""
        span, unknown = Gap(uid, low, high), Coverage([(low, high)], is_final=False)

        def look(runs: Runs) -> Coverage:
            nonlocal unknown
            if self.samples.opened is None or runs.gaps.overlap(Kind.SAMPLES, span):
                needs_samples = f"lvc >= ? AND lvc < ? AND NOT flags & {HAS_STATE}"
                first = runs.run(uid, "lvc <= ? ORDER BY lvc DESC", low)
                if runs.run(uid, needs_samples, first.lvc if first and first.last > low else low, high):
                    # Split at the holes between runs, so that each part's authors can come from another member.
                    edges = sorted({low, high, *(lvc for hole in runs.holes(uid, low, high) for lvc in hole[1:3])})
                    unknown = unknown._replace(holes=[*pairwise(edges)][::-1])
                    return unknown
            holes, oldest = [hole[1:3] for hole in runs.holes(uid, low, high)], runs.run(uid, "true ORDER BY lvc")
            is_listed = runs.gaps.is_complete and (newest := runs.newest(uid)) is not None and newest.lvc >= high
            is_final = is_listed and not runs.gaps.overlap(Kind.CHANGES, span)
            return Coverage(
                holes, is_final, FOREVER_MS if oldest is None else oldest.lvc, runs.gaps.overlap(Kind.LOST, span)
            )

        def with_samples(samples: Samples) -> Coverage:
            """Before the first run, samples are the history: releases before 0.6.0 recorded nothing else."""
            start, stop = own.holes[-1]
            if not (own.is_final or samples.recorded_ms) or not (upto := lookup.sampled_upto(samples, uid, stop)):
                return own
            return own._replace(holes=own.holes[:-1] + [(max(start, upto), stop)] * (upto < stop), oldest_lvc=0)

        own: Coverage = self.changes.do(look, unknown)
        is_before_runs = own is not unknown and own.holes and own.holes[-1][1] <= own.oldest_lvc
        return self.of_samples(uid, with_samples, unknown) if is_before_runs else own

    # ------------------------------------------------------------ forgetting

    def next_batch(self, now_ms: int, living: int) -> Batch | None:
        """Returns what is to be thinned next, for `thin`. `living`: the number of living spaces."""
        room_bytes = self.room.nbytes
        if not self.is_open:
            return None
        # Extra detail must leave the disk space that the largest delta needs, and that the copy of history waits for.
        extra_limit_bytes = self.nbytes + self.room.free_bytes - room_bytes // 2
        choose = partial(
            self._forgetting.next_batch,
            self._shelves,
            now_ms,
            room_bytes,
            living,
            changes_ms=self.changes_ms,
            extra_limit_bytes=extra_limit_bytes,
        )
        choice = choose()
        has_expendable = choice is not None and choice[1].cut.expired_ms
        if not has_expendable and self._is_over_limit() and self.samples.do(Samples.give_anchor, False):
            choice = choose()
        self._thinning, batch = choice or (None, None)
        self._owed_bytes = 0 if batch is None else max(0, self._owed_bytes - batch.nbytes)
        if batch is None and self._uncommitted_bytes:
            self._commit()
        return batch

    def _is_over_limit(self) -> bool:
        limit_bytes = self.room.nbytes
        return self.nbytes > limit_bytes and sum(shelves.sizes()[0] for shelves in self._shelves) > limit_bytes

    def _reason_for(self, cut: Cut) -> Reason:
        if cut.is_extra:
            return "no_spare_space"
        if cut.expired_ms:
            return "clock"  # expiry shortens the reported retention only if the clock is set back afterwards
        return "disk_full" if self.room.is_reduced else "archive_full"

    def thin(self, batch: Batch, fates: Mapping[int, Fate], now_ms: int) -> None:
        """Thins the batch that `next_batch` has returned last."""
        lost_ms, cut = 0 if self._thinning is None else self._thinning.thin(batch, fates, now_ms), batch.cut
        if cut.expired_ms and cut.level <= 0:
            self._extra_bytes = max(0, self._extra_bytes - batch.nbytes)
        if lost_ms:
            self._shorten(cut.uid, [*FINENESS[: cut.level - IMAGES + 1]], lost_ms, self._reason_for(cut))
            if cut.level == DAYS and not cut.expired_ms:
                self.lose(Loss("no_room", cut.uid, 0, lost_ms))
        self._uncommitted_bytes += batch.nbytes
        is_of_samples = self._thinning is self._shelves[1]  # their reach is in the other file, which must not lag
        if is_of_samples or self._uncommitted_bytes >= min(COMMIT_BYTES, self.room.nbytes // STEP_SHARE):
            self._commit()
        if self.nbytes > self.room.nbytes + self.room.nbytes // SLACK:  # the room has shrunk: the disk may be filling
            self.give_back()

    def _commit(self) -> None:
        self._uncommitted_bytes = 0
        for file in self.files:
            file.do(Database.commit, None)

    def give_back(self) -> bool:
        """Returns some free space of a file to the disk, if there is much. Returns whether it did."""
        for file in self.files:
            used, file.nbytes = file.do(Database.sizes, (0, 0))
            if file.nbytes > used and (self.nbytes > self.room.nbytes or file.nbytes > used + used // SLACK):
                file.do(Database.give_back, None)
                return True
        return False

    # ------------------------------------------------------------ looking back

    def of_samples(self, uid: int, ask: Callable[[Samples], T], otherwise: Any) -> T:
        """Looks something up in the samples, after the waiting deltas of that space are written."""

        def work(samples: Samples) -> T:
            samples.flush(uid)
            return ask(samples)

        return self.samples.do(work, otherwise)

    def beside(self, uid: int, lvc: int) -> list[Place | None]:
        """Returns the nearest states before and after that version, of each file."""
        sampled = self.of_samples(uid, lambda samples: lookup.beside(samples, uid, lvc), NOWHERE)
        return [*sampled, *self.changes.do(lambda runs: run_lookup.beside(runs, uid, lvc, lvc), NOWHERE)]

    def origin(self, uid: int, lvc: int) -> tuple[int | None, int]:
        """Returns when the change that made a version came, and its author; None and 0 if that is unknown."""

        def sampled(samples: Samples) -> tuple[int | None, int]:
            before, _ = lookup.beside(samples, uid, lvc + 1)
            if before is None or before.lvc != lvc:
                return None, 0
            return before.made_ms or None, lookup.author(samples, uid, lvc)

        exact = self.changes.do(lambda runs: run_lookup.origin(runs, uid, lvc), None)
        return exact or self.of_samples(uid, sampled, (None, 0))

    def authors(self, uid: int, after: int, upto: int) -> dict[int, Authored]:
        """Counts the changes after one version, up to another, by author. Leaves out those of unknown authors."""

        def work(runs: Runs) -> tuple[dict[int, Authored], int]:
            exact = run_lookup.authors(runs, uid, after, upto)
            is_all = sum(one.changes for one in exact.values()) == upto - after
            first = None if is_all else runs.run(uid, "true ORDER BY lvc")
            return exact, after if is_all else upto if first is None else min(first.lvc, upto)

        exact, before = self.changes.do(work, ({}, upto))
        if before <= after:
            return exact
        found: dict[int, Authored] = {}
        sampled = self.of_samples(uid, lambda samples: lookup.authored(samples, uid, after, before), [])
        add_authors(found, ((author, Authored(1, lvc, lvc, at_ms, at_ms)) for lvc, at_ms, author in sampled))
        add_authors(found, exact.items())
        return found

    def signed(self, uid: int, step: Back) -> Back:
        """Gives a step over any number of changes the time of the last one, and their author if all have the same."""
        at_ms, _ = self.changes.do(lambda runs: run_lookup.origin(runs, uid, step.newer_lvc), None) or (0, 0)
        changes = step.newer_lvc - step.lvc
        authors = self.changes.do(lambda runs: run_lookup.authors(runs, uid, step.lvc, step.newer_lvc), {})
        author = next((author for author, one in authors.items() if one.changes == changes), 0)
        return replace(step, newer_ms=at_ms or step.newer_ms, author=author if authors or changes > 1 else step.author)

    def reach(self, uid: int, lvc: int) -> list[int | None]:
        """Returns since when the states before that version are kept: each one, and one of each second, minute, hour
        and day."""
        nothing: list[int | None] = [None] * len(LEVELS)

        def of_samples(samples: Samples) -> tuple[list[int | None], int]:
            newest = samples.newest(uid)
            if newest is None:
                return nothing, -1
            return [min(newest.made_ms, since or newest.made_ms) for since in lookup.reach(samples, uid)], newest.lvc

        sampled = self.of_samples(uid, of_samples, (nothing, -1))
        return self.changes.do(lambda runs: run_lookup.reach(runs, uid, lvc, *sampled), [None, *nothing])

    def step(self, rebuild: Rebuild) -> OlderState | None:
        """Returns the next step; None if no deltas lead to the state, or a checksum is wrong. Raises RottenSlot."""

        def work(samples: Samples) -> OlderState | None:
            try:
                return rebuild.step(samples)
            except LookupError:
                return None

        return self.of_samples(rebuild.base.uid, work, None)

    def steps_back(self, base: StateRef, *, steps_max: int, bytes_max: int) -> list[Back]:
        """Returns the shortest steps from `base` on, as far as one file has them. Raises RottenSlot."""
        uid = base.uid
        found = self.changes.do(lambda runs: some_steps(run_lookup.steps_back(runs, base), steps_max, bytes_max), [])
        if found:
            return found
        if self.changes.do(lambda runs: run_lookup.has_images(runs, uid, base.lvc), False):
            steps_max = 1  # behind one change that can't be undone, the next ones are finer than the samples
        sampled = self.of_samples(
            uid, lambda samples: some_steps(_sampled_steps(samples, base), steps_max, bytes_max), []
        )
        return [self.signed(uid, step) for step in sampled]


class _Guarded:
    """A file as `Shelves`, which has nothing if it fails."""

    def __init__(self, file: File[Runs] | File[Samples]) -> None:
        self._file = file

    def sizes(self) -> tuple[int, int]:
        return self._file.do(Database.sizes, (0, 0))

    def shares(self, level: int) -> Shares:
        return self._file.do(lambda shelves: shelves.shares(level), Shares())

    def oldest(self, cut: Cut) -> Batch | None:
        return self._file.do(lambda shelves: shelves.oldest(cut), None)

    def thin(self, batch: Batch, fates: Mapping[int, Fate], now_ms: int) -> int:
        return self._file.do(lambda shelves: shelves.thin(batch, fates, now_ms), 0)


def _empty_log(database: Database) -> None:
    """Returns the space of the write-ahead log to the disk. Without space for a checkpoint, the log simply stays."""
    database.commit()
    with suppress(sqlite3.OperationalError):
        database.erase_log()


def _list(runs: Runs, gaps: list[Gap], kinds: list[Kind]) -> None:
    runs.gaps.add(gaps, kinds)


def _list_all_samples(runs: Runs) -> bool:
    """Lists the samples of all spaces as missing, because their file has been replaced."""
    uid = 0
    while uids := runs.uids(uid, 1_024):
        gaps = [Gap(uid, 0, newest.lvc, 0, newest.made_ms) for uid, newest in runs.newest_of(uids).items()]
        runs.gaps.add(gaps, [Kind.SAMPLES])
        uid = uids[-1]
    runs.commit()
    return True


def _sampled_steps(samples: Samples, base: StateRef) -> Iterator[Back]:
    now: dict[int, bytes] = {}

    def read(page: int) -> Buffer:
        return now[page] if page in now else base.page(page)

    for _, delta in lookup.leveled_steps_from(samples, base.uid, base.lvc):
        one = Chain(base.heap.page_size)
        one.add(delta.differences)
        try:
            pages = one.pages(read)
        except BrokenDelta:
            return
        now |= pages
        author = lookup.author(samples, base.uid, delta.newer_lvc)
        yield Back(delta.newer_lvc, delta.newer_ms, None, delta.lvc, delta.size, list(pages.items()), author)


Step = TypeVar("Step", bound=Back)


def some_steps(steps: Iterator[Step], steps_max: int, bytes_max: int) -> list[Step]:
    """Takes steps until a bound is reached."""
    found = []
    for step in islice(steps, steps_max):
        found.append(step)
        bytes_max -= step.nbytes
        if bytes_max < 0:
            break
    return found

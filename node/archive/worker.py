"""The archive as its thread has it: two files, which share one limit of disk space and answer together.

The file of changes (node/archive/runs.py) has each change of all spaces, and small states. The file of samples
(node/archive/store.py) has large states, one of each second. Nothing here may stop a node: a file that fails starts
empty again.
"""

from __future__ import annotations

import sqlite3
import struct
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from itertools import islice
from typing import Any, Final, Generic, Literal, NamedTuple, TypeVar

import zstandard
from msgspec.structs import replace

from lastgood_server.node.archive import lookup, run_lookup
from lastgood_server.node.archive.blocks import DamagedBlock
from lastgood_server.node.archive.database import Database
from lastgood_server.node.archive.deltas import BrokenDelta, Chain, Pair, StateRef
from lastgood_server.node.archive.forgetting import STEP_SHARE, Forgetting
from lastgood_server.node.archive.rebuild import Rebuild
from lastgood_server.node.archive.runs import FINENESS, Gap, Runs
from lastgood_server.node.archive.sampling import GAP_MS, Room, Samples
from lastgood_server.node.archive.shelves import DAYS, IMAGES, LEVELS, MINUTE_MS, Batch, Cut, Fate, Shares, Shelves
from lastgood_server.node.archive.step import Authored, Back, OlderState, add_authors
from lastgood_server.node.archive.store import Place
from lastgood_server.node.pages.digest import Buffer
from lastgood_server.wal.disk import Disk

CHANGES_FILE: Final = "changes.sqlite"
SAMPLES_FILE: Final = "archive.sqlite"
LEAST_BYTES: Final = 4 << 20  # with less disk space the node keeps no archive
SLACK: Final = 8  # one part in this many of a file may stay free for new rows
COMMIT_BYTES: Final = 2 << 20  # thinned for one commit, which writes whole pages and syncs them
NOWHERE: Final[tuple[Place | None, Place | None]] = (None, None)
APART_MS_MAX: Final = (-1, GAP_MS, MINUTE_MS + GAP_MS)  # a longer gap ends that fineness

T = TypeVar("T")
D = TypeVar("D", bound=Database)
Connect = Callable[[str], sqlite3.Connection]


class Loss(NamedTuple):
    """History that was lost before its time: that of a space, or with uid 0 of all. Times are 0 where open or
    unknown."""

    reason: Literal["gap", "no_room", "damaged"]
    uid: int = 0
    since_ms: int = 0
    until_ms: int = 0


class File(Generic[D]):
    """One file of the archive, which may be closed."""

    def __init__(
        self,
        disk: Disk,
        path: str,
        make: Callable[[str], D],
        lose: Callable[[Loss], None],
        damage: tuple[type[Exception], ...],
    ) -> None:
        """`damage`: errors after which the file is useless."""
        self.opened: D | None = None
        self.nbytes = 0
        self.beginnings = 0  # how often it has started empty again
        self._disk, self._path, self._make, self._lose, self._damage = disk, path, make, lose, damage

    def open(self) -> None:
        if self.opened is None:
            try:
                self._disk.open(self._path, create=True).close()  # private to the node's user, like all its files
                self.opened = self._make(self._path)
            except self._damage:
                self._lose(Loss("damaged"))
                self.drop()

    def do(self, work: Callable[[D], T], otherwise: Any) -> T:
        """Runs a task with the file. Returns `otherwise` if it is closed, or the task meets damage."""
        found: T = otherwise
        try:
            return found if self.opened is None else work(self.opened)
        except (DamagedBlock, BrokenDelta):
            self._lose(Loss("damaged"))
        except self._damage:
            self._lose(Loss("damaged"))
            self.drop()
        return found

    def close(self) -> None:
        opened, self.opened = self.opened, None
        if opened is not None:
            with suppress(sqlite3.Error):
                opened.close()

    def drop(self) -> None:
        """Deletes the file, which frees its disk space at once."""
        self.beginnings += 1
        self.close()
        for end in ("", "-wal", "-journal"):
            if self._disk.exists(self._path + end):
                self._disk.unlink(self._path + end)
        self.nbytes = 0


class Archive:
    """The archive of one node. All calls run on one thread; others may read the attributes."""

    def __init__(self, disk: Disk, folder: str, connect: Connect = sqlite3.connect) -> None:
        self.losses = 0  # how often history was lost before its time
        self.last_loss: Loss | None = None
        damage = (sqlite3.Error, OSError)
        self.changes = File(disk, f"{folder}/{CHANGES_FILE}", lambda path: Runs(connect(path)), self.lose, damage)
        undecodable = (*damage, zstandard.ZstdError, struct.error, ValueError)
        self.samples = File(
            disk, f"{folder}/{SAMPLES_FILE}", lambda path: Samples(connect(path)), self.lose, undecodable
        )
        self._files = self.changes, self.samples
        self._shelves = _Guarded(self.changes), _Guarded(self.samples)
        self._forgetting = Forgetting()
        self._room = Room(0, 0)
        self._changes_bytes = 0  # in use, when it was last looked at
        self._samples_beginnings = 0  # as far as `Runs.reach` tells of them
        self._owed_bytes = 0  # to be thinned for the last period
        self._thinning: Shelves | None = None  # the file of the last batch
        self._uncommitted_bytes = 0  # thinned since the last commit

    def lose(self, loss: Loss) -> None:
        """Counts a loss."""
        self.last_loss = loss
        self.losses += 1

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
        return self._owed_bytes > 0 and self.nbytes > self._room.nbytes

    def fit(self, room: Room) -> None:
        """Opens the files, or deletes them if there is no room."""
        self._room = room
        if room.nbytes < LEAST_BYTES:
            if self.is_open or self.nbytes:
                self.lose(Loss("no_room"))
                self.drop()
            return
        for file in self._files:
            file.open()
        used, self.changes.nbytes = self.changes.do(Database.sizes, (0, 0))
        self._owed_bytes += len(LEVELS) * max(0, used - self._changes_bytes) if self._changes_bytes else 0
        self._changes_bytes = used
        _, self.samples.nbytes = self.samples.do(Database.sizes, (0, 0))
        if self.samples.opened is not None:
            self.samples.opened.room, self.samples.opened.others_bytes = room, used

    def drop(self) -> None:
        for file in self._files:
            file.drop()

    def close(self) -> None:
        """Writes what waits, and closes the files."""
        self.samples.do(Samples.flush_all, None)
        for file in self._files:
            file.close()

    # ------------------------------------------------------------ gaps

    def sample(self, pairs: list[Pair]) -> None:
        """See `Samples.record`."""

        def with_end(samples: Samples, first: Pair) -> Pair:
            """Adds until when the last sample before a new chain has lasted."""
            uid, newest = first.newer.uid, samples.newest(first.newer.uid)
            if newest is None or newest.lvc == first.newer.lvc:
                return first
            return first._replace(until_ms=self.changes.do(partial(run_lookup.lasted_ms, uid=uid, lvc=newest.lvc), 0))

        def work(samples: Samples) -> list[tuple[int, int, int]]:
            samples.record([pair if pair.older is not None else with_end(samples, pair) for pair in pairs])
            gaps, samples.gaps = samples.gaps, []
            return gaps

        for uid, since_ms, until_ms in self.samples.do(work, []):
            self._missed(FINENESS[1:], uid, since_ms, until_ms, is_loss=True)

    def note_gaps(self, gaps: list[Gap], until_ms: int) -> None:
        """Notes that changes of these spaces were missed before that time."""
        if not gaps or (runs := self.changes.opened) is None:
            return
        since_ms, levels = runs.recorded.until_ms, FINENESS
        older_ms = self.samples.do(lambda samples: samples.recorded_ms, 0)

        def has_sampled(samples: Samples) -> bool:
            return all((newest := samples.newest(gap.uid)) is not None and newest.lvc >= gap.lvc for gap in gaps)

        # An older release has recorded until now, or until the cluster came to rest.
        if older_ms and not since_ms and (until_ms - older_ms <= MINUTE_MS or self.samples.do(has_sampled, False)):
            since_ms, levels = older_ms, FINENESS[:1]
            complete = self.samples.do(lambda samples: [*map(samples.complete_since_ms, (0, 1))], [])
            for level, at_ms in zip(FINENESS[1:], complete, strict=False):
                self._shorten(0, [level], at_ms)
        known = next((gap for gap in gaps if gap.is_known), None)
        self._missed(levels, (known or gaps[0]).uid, since_ms, until_ms, is_loss=known is not None)

    def _missed(self, levels: range, uid: int, since_ms: int, until_ms: int, *, is_loss: bool) -> None:
        self._shorten(0, [level for level in levels if until_ms - since_ms > APART_MS_MAX[level]], until_ms)
        if is_loss and until_ms - since_ms > APART_MS_MAX[-1]:
            self.lose(Loss("gap", uid, since_ms, until_ms))

    def _shorten(self, uid: int, levels: list[int], since_ms: int) -> None:
        for level in levels:
            self.changes.do(partial(Runs.shorten, uid=uid, level=level, since_ms=since_ms), None)

    # ------------------------------------------------------------ forgetting

    def next_batch(self, now_ms: int, living: int) -> Batch | None:
        """Returns what is to be thinned next, for `thin`. `living`: the number of living spaces."""
        runs, samples, room_bytes = self.changes.opened, self.samples.opened, self._room.nbytes
        if runs is None or samples is None:
            return None
        if self._samples_beginnings != self.samples.beginnings:
            self._samples_beginnings = self.samples.beginnings
            self._shorten(0, [*FINENESS], now_ms)
        if self.nbytes > room_bytes:
            self.samples.do(
                lambda _: runs.sizes()[0] + samples.sizes()[0] > room_bytes and samples.give_anchor(), False
            )
        self._thinning, batch = self._forgetting.next_batch(self._shelves, now_ms, room_bytes, living) or (None, None)
        self._owed_bytes = 0 if batch is None else max(0, self._owed_bytes - batch.nbytes)
        if batch is None and self._uncommitted_bytes:
            self._commit()
        return batch

    def thin(self, batch: Batch, fates: Mapping[int, Fate], now_ms: int) -> None:
        """Thins the batch that `next_batch` has returned last."""
        lost_ms, cut = 0 if self._thinning is None else self._thinning.thin(batch, fates, now_ms), batch.cut
        if lost_ms:
            self._shorten(cut.uid, [*FINENESS[: cut.level - IMAGES + 1]], lost_ms)
            if cut.level == DAYS and not cut.expired_ms:
                self.lose(Loss("no_room", cut.uid, 0, lost_ms))
        self._uncommitted_bytes += batch.nbytes
        is_of_samples = self._thinning is self._shelves[1]  # their reach is in the other file, which must not lag
        if is_of_samples or self._uncommitted_bytes >= min(COMMIT_BYTES, self._room.nbytes // STEP_SHARE):
            self._commit()
        if self.nbytes > self._room.nbytes + self._room.nbytes // SLACK:  # the room has shrunk: the disk may be filling
            self.give_back()

    def _commit(self) -> None:
        self._uncommitted_bytes = 0
        for file in self._files:
            file.do(Database.commit, None)

    def give_back(self) -> bool:
        """Returns some free space of a file to the disk, if there is much. Returns whether it did."""
        for file in self._files:
            used, file.nbytes = file.do(Database.sizes, (0, 0))
            if file.nbytes > used and (self.nbytes > self._room.nbytes or file.nbytes > used + used // SLACK):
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


def _sampled_steps(samples: Samples, base: StateRef) -> Iterator[Back]:
    now: dict[int, bytes] = {}

    def read(page: int) -> Buffer:
        return now[page] if page in now else base.page(page)

    for delta in lookup.steps_from(samples, base.uid, base.lvc):
        one = Chain(base.heap.page_size)
        one.add(delta.differences)
        try:
            pages = one.pages(read)
        except BrokenDelta:
            return
        now |= pages
        author = lookup.author(samples, base.uid, delta.newer_lvc)
        yield Back(delta.newer_lvc, delta.newer_ms, None, delta.lvc, delta.size, list(pages.items()), author)


def some_steps(steps: Iterator[Back], steps_max: int, bytes_max: int) -> list[Back]:
    """Takes steps until a bound is reached."""
    found = []
    for step in islice(steps, steps_max):
        found.append(step)
        bytes_max -= step.nbytes
        if bytes_max < 0:
            break
    return found

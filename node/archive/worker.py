"""Combines the archive's two files, which share one disk budget and serve reads together. Runs on the archive's thread.

The changes file (node/archive/runs.py) has each change of all spaces, and the states up to `exact_bytes_max`. The
samples file (node/archive/store.py) has larger states, about one per second.

Either file may be closed at any time, because of an error or because the budget is below LEAST_BYTES. A call of
`file.do(task, default)` then returns the default. The changes file also stores the gaps to fetch and the retention
limits of both files.

node/archive/__init__.py defines the terms of the archive, such as run, tier, thinning, sample and anchor.
"""

import sqlite3
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from itertools import islice, pairwise
from typing import Any, Final, Literal, NamedTuple

from msgspec.structs import replace

from lastgood_server.node.archive import lookup, run_lookup
from lastgood_server.node.archive.blocks import DamagedBlock
from lastgood_server.node.archive.database import Database
from lastgood_server.node.archive.deltas import CorruptDelta, DeltaMerger, SamplePair, StateRef
from lastgood_server.node.archive.deploys import DEPLOY_SHARE_DIVISOR
from lastgood_server.node.archive.eviction import EVICTION_STEP_DIVISOR, ChosenBatch, EvictionPlanner, total_used_bytes
from lastgood_server.node.archive.file import ArchiveFile, Connect
from lastgood_server.node.archive.gaps import GAP_TOLERANCES_MS, Gap, GapKind
from lastgood_server.node.archive.rebuild import Rebuild
from lastgood_server.node.archive.retention_tiers import (
    ANY_SPACE,
    CHANGE_TIER,
    DAY_TIER,
    FULL_BEFORE_IMAGES_TIER,
    INFINITE_LVC,
    MINUTE_MS,
    RESOLUTIONS,
    TIER_RETENTION_MS,
    TIERS,
    RetentionReason,
    SpaceLifecycle,
    ThinnableFile,
    ThinningBatch,
    ThinningRule,
    TierUsage,
)
from lastgood_server.node.archive.run import HAS_STATE
from lastgood_server.node.archive.runs import ChangesDatabase
from lastgood_server.node.archive.sampling import DiskBudget, SamplesDatabase
from lastgood_server.node.archive.step import UNKNOWN_AUTHOR, AuthorSummary, OlderState, ReverseDelta, add_authors
from lastgood_server.node.archive.store import VersionInterval
from lastgood_server.node.pages.digest import Buffer
from lastgood_server.node.tables.log_clock import Stamp
from lastgood_server.wal.disk import Disk

CHANGES_FILE: Final = "changes.sqlite"
SAMPLES_FILE: Final = "archive.sqlite"
LEAST_BYTES: Final = 4 << 20  # the minimum capacity; with less, the node keeps no archive
UNUSED_PAGES_DIVISOR: Final = 8  # a file may keep unused pages for new rows, up to 1/8 of its content
COMMIT_BYTES: Final = 2 << 20  # thinned per commit, because a commit writes whole pages and syncs them
# Measuring the extra detail scans an index, so the result is reused for this long.
EXTRA_MEASUREMENT_INTERVAL_MS: Final = 10 * MINUTE_MS
UIDS_PER_QUERY: Final = 1_024
NO_SAMPLE_LVC: Final = -1  # lower than any version
NO_NEIGHBOURS: Final[tuple[VersionInterval | None, VersionInterval | None]] = (None, None)


class Loss(NamedTuple):
    """History that was lost before it expired. The time 0 stands for an unknown bound."""

    reason: Literal["gap", "no_room", "damaged"]
    uid: int = ANY_SPACE
    since_ms: int = 0
    until_ms: int = 0


class Coverage(NamedTuple):
    """Describes which history a node lacks within a range of a space's versions."""

    missing_ranges: list[tuple[int, int]]  # newest first, as (version before the range, its last version)
    is_final: bool  # the node does not expect to fetch any of them
    oldest_lvc: int = INFINITE_LVC  # where its history of the space begins; the default means that it has none
    is_lost: bool = False  # some history is missing although it has not expired
    copy_age_s: float = float("inf")  # the time since it last stored another member's history of the space


class Archive:
    """The archive of one node. All calls run on one thread; others may read the attributes."""

    def __init__(self, disk: Disk, directory: str, connect: Connect = sqlite3.connect) -> None:
        self.losses = 0  # how often history was lost before it expired
        self.last_loss: Loss | None = None
        self.last_damage = ""
        self.changes = ArchiveFile(disk, directory, CHANGES_FILE, connect, ChangesDatabase, self._on_damage)
        self.samples = ArchiveFile(disk, directory, SAMPLES_FILE, connect, SamplesDatabase, self._on_damage)
        self.files = self.changes, self.samples
        self._thinnable_files = _GuardedFile(self.changes), _GuardedFile(self.samples)
        self._eviction = EvictionPlanner()
        self.disk_budget = DiskBudget(0, 0)
        self.detail_retention_ms = TIER_RETENTION_MS[0]  # the age at which extra detail expires
        self._extra_detail_bytes = 0
        self._extra_measured_ms = 0
        self.used_bytes = 0  # in both files, as last measured; unlike `nbytes`, it excludes free pages
        self._changes_bytes = 0  # the bytes in use in the changes file, as last measured
        self._thinning_backlog_bytes = 0  # how much must be thinned to make up for that file's growth
        self._batch_file: ThinnableFile | None = None  # the file of the batch that `next_batch` returned last
        self._uncommitted_bytes = 0  # thinned since the last commit

    def lose(self, loss: Loss) -> None:
        """Records that history was lost before it expired."""
        self.last_loss = loss
        self.losses += 1

    def _on_damage(self, error: Exception) -> None:
        self.last_damage = str(error)
        self.lose(Loss("damaged"))
        if isinstance(error, DamagedBlock) and error.block_id:
            self.changes.do(partial(ChangesDatabase.discard_corrupt_block, block_id=error.block_id), None)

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
    def recorded_bytes(self) -> int:
        return self.changes.recorded_bytes + self.samples.recorded_bytes

    @property
    def must_thin_first(self) -> bool:
        """Whether thinning must continue before more changes are written, to limit the size of the files."""
        return self._thinning_backlog_bytes > 0 and self.nbytes > self.disk_budget.nbytes

    def apply_budget(self, budget: DiskBudget, now_ms: int = 0, *, secure_delete: bool = False) -> None:
        """Opens the files if necessary, and updates their size limits.

        With `secure_delete`, deleted rows are zeroed.
        """
        self.disk_budget = budget
        if budget.nbytes < LEAST_BYTES:
            return
        for file in self.files:
            file.now_ms = now_ms
            file.secure_delete = secure_delete
            # Each page is written twice, first to the write-ahead log and then to the file.
            file.growth_bytes_max = budget.growth_bytes_max // (2 * len(self.files))
            file.open()
            file.do(partial(Database.limit_growth, nbytes=file.growth_bytes_max), None)
            if budget.free_bytes <= 0:
                file.do(_try_truncate_wal, None)
        if self.samples.opened is not None and self.samples.opened.is_new:
            self.samples.opened.is_new = not self.changes.do(_register_all_samples_as_missing, False)
        self.changes.do(lambda runs: runs.gaps.refresh_summary(), None)
        used_bytes, self.changes.nbytes = self.changes.do(Database.sizes, (0, 0))
        if self._changes_bytes:  # new bytes may have to be thinned once in each tier
            self._thinning_backlog_bytes += len(TIERS) * max(0, used_bytes - self._changes_bytes)
        self._changes_bytes = used_bytes
        sample_bytes, self.samples.nbytes = self.samples.do(Database.sizes, (0, 0))
        self.used_bytes = used_bytes + sample_bytes
        if self.samples.opened is not None:
            self.samples.opened.budget = budget
            self.samples.opened.changes_file_bytes = used_bytes
            self.samples.opened.detail_retention_ms = self.detail_retention_ms
            self.samples.opened.measure_extra_detail_bytes = partial(self._measure_extra_detail_bytes, now_ms)

    def withhold(self, reason: str) -> None:
        """Keeps the files from being opened until `release`. They count as unavailable, for that reason."""
        for file in self.files:
            file.is_withheld = True
            file.error = f"{file.name}: {reason}"

    def release(self) -> None:
        """Opens the withheld files, if the disk budget allows an archive."""
        # The changes file is last, so that after a crash it still proves that both must be replaced.
        for file in reversed(self.files):
            if file.is_withheld:
                file.is_withheld = False
                file.error = ""
                if self.disk_budget.nbytes >= LEAST_BYTES:
                    file.open()

    def replace_files(self, reason: str) -> None:
        """Sets both files aside, and replaces them with empty ones. A file stays closed until that has succeeded."""
        self.last_damage = reason
        self.lose(Loss("damaged"))
        for file in self.files:
            file.close()
            file.must_be_replaced = True
        self.withhold(reason)
        self.release()

    def _measure_extra_detail_bytes(self, now_ms: int) -> int:
        """Returns the approximate size of the extra detail. Runs within a task of the samples file."""
        if self.samples.opened is not None and abs(now_ms - self._extra_measured_ms) >= EXTRA_MEASUREMENT_INTERVAL_MS:
            before_ms = now_ms - TIER_RETENTION_MS[0]
            self._extra_detail_bytes = self.samples.opened.detail_bytes(before_ms)
            self._extra_detail_bytes += self.changes.do(partial(ChangesDatabase.detail_bytes, before_ms=before_ms), 0)
            self._extra_measured_ms = now_ms
        return self._extra_detail_bytes

    def close(self) -> None:
        """Writes the pending deltas, and closes the files."""
        self.samples.do(SamplesDatabase.flush_all, None)
        for file in self.files:
            file.close()

    # ------------------------------------------------------------ gaps

    def record_samples(self, pairs: list[SamplePair], exact_bytes_max: int, newest_change: Stamp) -> None:
        """Records samples (see `SamplesDatabase.record`) up to `newest_change`, and handles any gaps before them."""

        def with_previous_end(samples: SamplesDatabase, first_of_chain: SamplePair) -> SamplePair:
            """Fills in the time until which the last sample of the previous chain was current."""
            uid = first_of_chain.newer.uid
            newest = samples.newest(first_of_chain.newer.uid)
            if newest is None or newest.lvc == first_of_chain.newer.lvc:
                return first_of_chain
            return first_of_chain._replace(
                until_ms=self.changes.do(partial(run_lookup.current_until_ms, uid=uid, lvc=newest.lvc), 0)
            )

        def record(samples: SamplesDatabase) -> list[Gap]:
            samples.exact_bytes_max = exact_bytes_max
            samples.note_change(newest_change)
            with samples.counting_growth():
                samples.record([pair if pair.older is not None else with_previous_end(samples, pair) for pair in pairs])
            gaps = samples.gaps
            samples.gaps = []
            return gaps

        for gap in self.samples.do(record, []):
            self.register_sample_gap(gap)

    def register_sample_gap(self, gap: Gap) -> None:
        """Registers a range without samples to be fetched, unless it is shorter than about a minute."""
        if gap.until_ms - gap.since_ms > GAP_TOLERANCES_MS[-1]:
            self.changes.do(partial(_add_gaps, gaps=[gap], kinds=[GapKind.SAMPLES]), None)
            self._commit()
        else:  # a few seconds are not worth the anchor that filling them may cost
            self.abandon_gap(gap, GapKind.SAMPLES)

    def register_missed_changes(self, gaps: list[Gap], until_ms: int) -> None:
        """Registers changes that were missed between the last archived period and `until_ms`."""
        if gaps and (runs := self.changes.opened) is not None:
            self.register_gaps([gap._replace(since_ms=runs.progress.until_ms, until_ms=until_ms) for gap in gaps])

    def register_gaps(self, gaps: list[Gap]) -> None:
        """Registers gaps, so that both their changes and their samples are fetched."""

        def without_sampled_time(samples: SamplesDatabase) -> list[Gap]:
            """Sets the duration of a gap to zero if the samples of a release before 0.6.0 cover it.

            Those releases recorded only samples, so each of their spaces begins with a gap in the changes file.
            """
            legacy_until_ms = samples.legacy_until_ms
            if not legacy_until_ms or self.changes.opened is None or all(gap.low for gap in gaps):
                return gaps
            for resolution in RESOLUTIONS[1:]:
                self._limit_retention(
                    ANY_SPACE, [resolution], samples.legacy_retained_since_ms(resolution - 1), "upgrade"
                )

            def is_sampled(gap: Gap) -> bool:
                if gap.low:
                    return False
                newest = samples.newest(gap.uid)
                return gap.until_ms - legacy_until_ms <= MINUTE_MS or (newest is not None and newest.lvc >= gap.high)

            return [gap._replace(since_ms=gap.until_ms) if is_sampled(gap) else gap for gap in gaps]

        gaps = self.samples.do(without_sampled_time, gaps)
        self.changes.do(partial(_add_gaps, gaps=gaps, kinds=[GapKind.CHANGES, GapKind.SAMPLES]), None)

    def abandon_gap(self, gap: Gap, kind: GapKind) -> None:
        """Records that a gap will not be filled."""
        span_ms = gap.until_ms - gap.since_ms
        if kind is GapKind.SAMPLES:  # lost changes stay listed instead
            self._limit_retention(
                ANY_SPACE,
                [resolution for resolution in RESOLUTIONS[1:] if span_ms > GAP_TOLERANCES_MS[resolution]],
                gap.until_ms,
                "gap",
            )
        follows_known_state = gap.low >= 0
        if follows_known_state and span_ms > GAP_TOLERANCES_MS[-1]:
            self.lose(Loss("gap", gap.uid, gap.since_ms, gap.until_ms))

    def _limit_retention(self, uid: int, resolutions: list[int], since_ms: int, reason: RetentionReason) -> None:
        for resolution in resolutions:
            self.changes.do(
                partial(
                    ChangesDatabase.limit_retention, uid=uid, resolution=resolution, since_ms=since_ms, reason=reason
                ),
                None,
            )

    def coverage(self, uid: int, low: int, high: int) -> Coverage:
        """Reports which changes after the version `low`, up to `high`, this node knows nothing about."""
        span = Gap(uid, low, high)
        nothing_covered = Coverage([(low, high)], is_final=False)

        def coverage_by_runs(runs: ChangesDatabase) -> Coverage:
            nonlocal nothing_covered
            lacks_samples = self.samples.opened is None or runs.gaps.overlaps(GapKind.SAMPLES, span)
            if lacks_samples and _needs_samples(runs, span):
                # Split at the ranges that no run covers, so that each part's authors can come from another member.
                missing_bounds = (lvc for gap in runs.missing_ranges(uid, low, high) for lvc in (gap.low, gap.high))
                bounds = sorted({low, high, *missing_bounds})
                nothing_covered = nothing_covered._replace(missing_ranges=[*pairwise(bounds)][::-1])
                return nothing_covered
            missing_ranges = [(gap.low, gap.high) for gap in runs.missing_ranges(uid, low, high)]
            oldest_run = runs.run(uid, "true ORDER BY lvc")
            knows_all_gaps = runs.gaps.is_complete and (newest := runs.newest(uid)) is not None and newest.lvc >= high
            is_final = knows_all_gaps and not runs.gaps.overlaps(GapKind.CHANGES, span)
            oldest_lvc = INFINITE_LVC if oldest_run is None else oldest_run.base_lvc
            return Coverage(missing_ranges, is_final, oldest_lvc, is_lost=runs.gaps.overlaps(GapKind.LOST, span))

        coverage: Coverage = self.changes.do(coverage_by_runs, nothing_covered)
        if coverage is nothing_covered or not coverage.missing_ranges:
            return coverage
        _, oldest_missing_high = coverage.missing_ranges[-1]
        if oldest_missing_high > coverage.oldest_lvc:
            return coverage
        return self.run_on_samples(uid, partial(_cover_with_samples, uid=uid, coverage=coverage), nothing_covered)

    # ------------------------------------------------------------ thinning

    def next_batch(self, now_ms: int, space_count: int) -> ThinningBatch | None:
        """Returns the batch to pass to `thin` next, if any. `space_count` excludes deleted spaces."""
        capacity_bytes = self.disk_budget.nbytes
        if not self.is_open:
            return None
        # Extra detail must leave enough free disk space for the largest delta, and for fetching missing history.
        extra_limit_bytes = self.nbytes + self.disk_budget.free_bytes - capacity_bytes // 2
        choose = partial(
            self._eviction.next_batch,
            self._thinnable_files,
            now_ms,
            capacity_bytes,
            space_count,
            detail_retention_ms=self.detail_retention_ms,
            extra_limit_bytes=extra_limit_bytes,
        )
        choice = self._excess_protected_batch() or choose()
        is_dispensable = choice is not None and (choice.batch.rule.is_by_age or choice.batch.rule.revisits_deploys)
        if not is_dispensable and self._is_over_limit() and self.samples.do(SamplesDatabase.evict_anchor, False):
            choice = choose()
        self._batch_file, batch = choice or (None, None)
        self._thinning_backlog_bytes = 0 if batch is None else max(0, self._thinning_backlog_bytes - batch.nbytes)
        if batch is None and self._uncommitted_bytes:
            self._commit()
        return batch

    def _excess_protected_batch(self) -> ChosenBatch | None:
        """Returns the oldest changes around deploys, if they exceed their share of what the disk can hold."""
        available_bytes = max(0, min(self.disk_budget.nbytes, self.nbytes + self.disk_budget.free_bytes))
        bytes_max = available_bytes // DEPLOY_SHARE_DIVISOR
        batch = self.changes.do(partial(ChangesDatabase.excess_protected_batch, bytes_max=bytes_max), None)
        changes_file, _ = self._thinnable_files
        return None if batch is None else ChosenBatch(changes_file, batch)

    def _is_over_limit(self) -> bool:
        limit_bytes = self.disk_budget.nbytes
        return self.nbytes > limit_bytes and total_used_bytes(self._thinnable_files) > limit_bytes

    def _reason_for(self, rule: ThinningRule) -> RetentionReason:
        if rule.expires_early:
            return "no_spare_space"
        if rule.is_by_age:
            return "clock"  # expiry shortens the reported retention only if the clock is set back afterwards
        return "disk_full" if self.disk_budget.is_reduced else "archive_full"

    def thin(self, batch: ThinningBatch, lifecycles: Mapping[int, SpaceLifecycle], now_ms: int) -> None:
        """Thins the batch that `next_batch` has returned last."""
        lost_until_ms = 0 if self._batch_file is None else self._batch_file.thin(batch, lifecycles, now_ms)
        rule = batch.rule
        if rule.is_by_age and rule.tier <= CHANGE_TIER:
            self._extra_detail_bytes = max(0, self._extra_detail_bytes - batch.nbytes)
        if lost_until_ms:
            # The images tier affects only the finest resolution, and each coarser tier affects one more.
            resolutions = [*RESOLUTIONS[: rule.tier - FULL_BEFORE_IMAGES_TIER + 1]]
            self._limit_retention(rule.uid, resolutions, lost_until_ms, self._reason_for(rule))
            if rule.tier == DAY_TIER and not rule.is_by_age:
                self.lose(Loss("no_room", rule.uid, 0, lost_until_ms))
        self._uncommitted_bytes += batch.nbytes
        # The retention limits of samples are stored in the changes file, which must not lag behind their deletion.
        _, samples_file = self._thinnable_files
        commit_bytes = min(COMMIT_BYTES, self.disk_budget.nbytes // EVICTION_STEP_DIVISOR)
        if self._batch_file is samples_file or self._uncommitted_bytes >= commit_bytes:
            self._commit()
        if self.nbytes > self.disk_budget.nbytes + self.disk_budget.nbytes // UNUSED_PAGES_DIVISOR:
            # The capacity has shrunk, so the disk may be filling up.
            self.release_free_pages()

    def _commit(self) -> None:
        self._uncommitted_bytes = 0
        for file in self.files:
            file.do(Database.commit, None)

    def release_free_pages(self) -> bool:
        """Shrinks a file that has many unused pages, or any if the archive is too large. Returns whether it did."""
        for file in self.files:
            used_bytes, file.nbytes = file.do(Database.sizes, (0, 0))
            unused_bytes = file.nbytes - used_bytes
            if unused_bytes > 0 and (
                self.nbytes > self.disk_budget.nbytes or unused_bytes > used_bytes // UNUSED_PAGES_DIVISOR
            ):
                file.do(Database.release_free_pages, None)
                return True
        return False

    # ------------------------------------------------------------ reading history

    def run_on_samples[T](self, uid: int, task: Callable[[SamplesDatabase], T], default: Any) -> T:
        """Flushes the pending deltas of a space, and runs a task on the samples file.

        Returns `default` if that fails.
        """

        def flush_and_run(samples: SamplesDatabase) -> T:
            samples.flush(uid)
            return task(samples)

        return self.samples.do(flush_and_run, default)

    def states_around(self, uid: int, lvc: int) -> list[VersionInterval | None]:
        """Returns the nearest states to a version: [earlier sample, later sample, earlier and later state of a run]."""
        sampled = self.run_on_samples(
            uid, lambda samples: lookup.samples_around_version(samples, uid, lvc), NO_NEIGHBOURS
        )
        return [*sampled, *self.changes.do(lambda runs: run_lookup.states_around(runs, uid, lvc, lvc), NO_NEIGHBOURS)]

    def time_and_author(self, uid: int, lvc: int) -> tuple[int | None, int]:
        """Returns the time and author of the change that created a version, or (None, 0) if they are unknown."""

        def origin_of_sample(samples: SamplesDatabase) -> tuple[int | None, int]:
            before, _ = lookup.samples_around_version(samples, uid, lvc + 1)
            if before is None or before.lvc != lvc:
                return None, UNKNOWN_AUTHOR
            return before.created_ms or None, lookup.legacy_author(samples, uid, lvc)

        exact_origin = self.changes.do(lambda runs: run_lookup.time_and_author(runs, uid, lvc), None)
        return exact_origin or self.run_on_samples(uid, origin_of_sample, (None, UNKNOWN_AUTHOR))

    def authors(self, uid: int, after_lvc: int, upto_lvc: int) -> dict[int, AuthorSummary]:
        """Counts the changes after `after_lvc` and up to `upto_lvc` by author. Omits those whose author is unknown."""

        def count_in_runs(runs: ChangesDatabase) -> tuple[dict[int, AuthorSummary], int]:
            """Also returns the version up to which only the samples of an older release can know the authors."""
            counts = run_lookup.authors(runs, uid, after_lvc, upto_lvc)
            if sum(summary.changes for summary in counts.values()) == upto_lvc - after_lvc:
                return counts, after_lvc
            oldest_run = runs.run(uid, "true ORDER BY lvc")
            return counts, upto_lvc if oldest_run is None else min(oldest_run.base_lvc, upto_lvc)

        run_authors, legacy_upto_lvc = self.changes.do(count_in_runs, ({}, upto_lvc))
        if legacy_upto_lvc <= after_lvc:
            return run_authors
        authors: dict[int, AuthorSummary] = {}
        origins = self.run_on_samples(
            uid, lambda samples: lookup.legacy_authors(samples, uid, after_lvc, legacy_upto_lvc), []
        )
        add_authors(authors, ((author, AuthorSummary(1, lvc, lvc, at_ms, at_ms)) for lvc, at_ms, author in origins))
        add_authors(authors, run_authors.items())
        return authors

    def with_time_and_author(self, uid: int, step: ReverseDelta) -> ReverseDelta:
        """Returns a delta with the time of its last change, and with its author if there is only one."""
        at_ms, _ = self.changes.do(lambda runs: run_lookup.time_and_author(runs, uid, step.newer_lvc), None) or (0, 0)
        change_count = step.newer_lvc - step.lvc
        authors = self.changes.do(lambda runs: run_lookup.authors(runs, uid, step.lvc, step.newer_lvc), {})
        author = next(
            (author for author, summary in authors.items() if summary.changes == change_count), UNKNOWN_AUTHOR
        )
        return replace(
            step, newer_ms=at_ms or step.newer_ms, author=author if authors or change_count > 1 else step.author
        )

    def retained_since(self, uid: int, lvc: int) -> list[int | None]:
        """Returns since when the history before `lvc` is retained by change, second, minute, hour and day."""
        no_samples: list[int | None] = [None] * len(TIERS)

        def retention_of_samples(samples: SamplesDatabase) -> tuple[list[int | None], int]:
            newest = samples.newest(uid)
            if newest is None:
                return no_samples, NO_SAMPLE_LVC
            return [
                min(newest.created_ms, since_ms or newest.created_ms)
                for since_ms in lookup.retained_since(samples, uid)
            ], newest.lvc

        sample_retention = self.run_on_samples(uid, retention_of_samples, (no_samples, NO_SAMPLE_LVC))
        return self.changes.do(
            lambda runs: run_lookup.retained_since(runs, uid, lvc, *sample_retention), [None, *no_samples]
        )

    def advance_rebuild(self, rebuild: Rebuild) -> OlderState | None:
        """Advances a rebuild.

        Returns None if no deltas lead to the state or a checksum is wrong. Raises CorruptSlot.
        """

        def work(samples: SamplesDatabase) -> OlderState | None:
            try:
                return rebuild.step(samples)
            except LookupError:
                return None

        return self.run_on_samples(rebuild.base.uid, work, None)

    def steps_back(self, base: StateRef, *, steps_max: int, bytes_max: int) -> list[ReverseDelta]:
        """Returns the finest consecutive deltas back from `base`, all from the same file. Raises CorruptSlot."""
        uid = base.uid
        steps = self.changes.do(lambda runs: take_steps(run_lookup.steps_back(runs, base), steps_max, bytes_max), [])
        if steps:
            return steps
        if self.changes.do(lambda runs: run_lookup.has_images(runs, uid, base.lvc), False):
            steps_max = 1  # this change cannot be undone, but the older ones are finer than the samples
        sampled_steps = self.run_on_samples(
            uid, lambda samples: take_steps(_sampled_steps(samples, base), steps_max, bytes_max), []
        )
        return [self.with_time_and_author(uid, step) for step in sampled_steps]


class _GuardedFile:
    """Adapts a file to `ThinnableFile`. The file appears empty while it is closed or failing."""

    def __init__(self, file: ArchiveFile[ChangesDatabase] | ArchiveFile[SamplesDatabase]) -> None:
        self._file = file

    def sizes(self) -> tuple[int, int]:
        return self._file.do(Database.sizes, (0, 0))

    def usage(self, tier: int) -> TierUsage:
        return self._file.do(lambda file: file.usage(tier), TierUsage())

    def oldest_batch(self, rule: ThinningRule) -> ThinningBatch | None:
        return self._file.do(lambda file: file.oldest_batch(rule), None)

    def thin(self, batch: ThinningBatch, lifecycles: Mapping[int, SpaceLifecycle], now_ms: int) -> int:
        return self._file.do(lambda file: file.thin(batch, lifecycles, now_ms), 0)


def _needs_samples(runs: ChangesDatabase, span: Gap) -> bool:
    """Returns whether any run in a range of versions has no state of its own."""
    first_run = runs.run(span.uid, "lvc <= ? ORDER BY lvc DESC", span.low)
    first_lvc = first_run.base_lvc if first_run and first_run.last_lvc > span.low else span.low
    return runs.run(span.uid, f"lvc >= ? AND lvc < ? AND NOT flags & {HAS_STATE}", first_lvc, span.high) is not None


def _cover_with_samples(samples: SamplesDatabase, uid: int, coverage: Coverage) -> Coverage:
    """Removes the sampled part of the missing range before the first run.

    Releases before 0.6.0 recorded only samples.
    """
    if not (coverage.is_final or samples.legacy_until_ms):
        return coverage
    *missing_ranges, (low, high) = coverage.missing_ranges
    sampled_lvc = lookup.newest_covered_lvc(samples, uid, high)
    if not sampled_lvc:
        return coverage
    if sampled_lvc < high:
        missing_ranges.append((max(low, sampled_lvc), high))
    return coverage._replace(missing_ranges=missing_ranges, oldest_lvc=0)


def _try_truncate_wal(database: Database) -> None:
    """Frees the disk space of SQLite's write-ahead log, unless the disk is too full to copy the log into the file."""
    database.commit()
    with suppress(sqlite3.OperationalError):
        database.truncate_wal()


def _add_gaps(runs: ChangesDatabase, gaps: list[Gap], kinds: list[GapKind]) -> None:
    runs.gaps.add(gaps, kinds)


def _register_all_samples_as_missing(runs: ChangesDatabase) -> bool:
    """Registers the samples of all spaces as missing, because their file has been replaced.

    Returns True, so that the caller can distinguish success from the default value of a failed task.
    """
    uid = 0
    while uids := runs.uids(uid, UIDS_PER_QUERY):
        gaps = [Gap(uid, 0, newest.lvc, 0, newest.created_ms) for uid, newest in runs.newest_versions(uids).items()]
        runs.gaps.add(gaps, [GapKind.SAMPLES])
        uid = uids[-1]
    runs.commit()
    return True


def _sampled_steps(samples: SamplesDatabase, base: StateRef) -> Iterator[ReverseDelta]:
    """Yields the pages of consecutive samples before `base`, until a delta is missing or corrupt."""
    rebuilt_pages: dict[int, bytes] = {}

    def read(page: int) -> Buffer:
        return rebuilt_pages[page] if page in rebuilt_pages else base.page(page)

    for _, delta in lookup.finest_deltas_from(samples, base.uid, base.lvc):
        merger = DeltaMerger(base.heap.page_size)
        merger.add(samples.load(base.uid, delta))
        try:
            pages = dict(merger.pages(read))
        except CorruptDelta:
            return
        rebuilt_pages |= pages
        author = lookup.legacy_author(samples, base.uid, delta.newer_lvc)
        yield ReverseDelta(delta.newer_lvc, delta.newer_ms, None, delta.lvc, delta.size, list(pages.items()), author)


def take_steps[Step: ReverseDelta](steps: Iterator[Step], steps_max: int, bytes_max: int) -> list[Step]:
    """Takes at most `steps_max` steps, ending with the one that exceeds `bytes_max`."""
    batch = []
    for step in islice(steps, steps_max):
        batch.append(step)
        bytes_max -= step.nbytes
        if bytes_max < 0:
            break
    return batch

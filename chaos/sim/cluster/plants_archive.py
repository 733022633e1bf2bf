"""Planted bugs in the archive. Each docstring describes the faulty behaviour.

`@planted(group, fault weights, sizes=overrides of Scenario fields)` registers a bug for `--plant`, under the name of
its function. The weights and overrides steer a run towards the bug.
"""

from collections.abc import Mapping
from typing import Any, Final

import numpy as np

from lastgood_server.chaos.sim.cluster.patches import Patches
from lastgood_server.chaos.sim.cluster.planting import KILLS, LAGGARDS, planted
from lastgood_server.chaos.sim.cluster.planting import SHORT as SHORT_JOURNAL
from lastgood_server.chaos.sim.cluster.scenario import (
    AMPLE_ARCHIVE_BYTES,
    FULL_ARCHIVE,
    LONG_SPAN_MS,
    MEDIUM_SPAN_MS,
    SHORT_SPAN_MS,
)
from lastgood_server.node.archive import run_copy, run_lookup
from lastgood_server.node.archive.records import AUTHOR, RecordCollector, Records
from lastgood_server.node.archive.retention_tiers import SpaceLifecycle, ThinningBatch
from lastgood_server.node.archive.run_lookup import VersionBounds
from lastgood_server.node.archive.runs import ArchiveProgress, ChangesDatabase
from lastgood_server.wal.undo_log import UndoLog

NO_FAULTS: Final = {"mend": 1.0}  # only heals the network
SHORT_HISTORY: Final[dict[str, Any]] = {"archive_bytes": AMPLE_ARCHIVE_BYTES, "span_ms": SHORT_SPAN_MS}
LONG_HISTORY: Final[dict[str, Any]] = {"archive_bytes": AMPLE_ARCHIVE_BYTES, "span_ms": LONG_SPAN_MS}


@planted("archive", NO_FAULTS, nodes=1, sizes=LONG_HISTORY)
def later_state(patches: Patches) -> None:
    """A time whose state is no longer retained resolves to the next retained state."""
    version_at = run_lookup.version_at

    def next_retained_version(*args: Any, **kwargs: Any) -> VersionBounds:
        bounds = version_at(*args, **kwargs)
        is_retained = bounds.low == bounds.high and bounds.is_stored
        if bounds.high is None or is_retained:
            return bounds
        return VersionBounds(bounds.high + 1, bounds.high + 1)

    patches.set(run_lookup, "version_at", next_retained_version)


@planted("archive", LAGGARDS, sizes={**SHORT_HISTORY, **SHORT_JOURNAL})
def unknown_unchanged(patches: Patches) -> None:
    """A space counts as unchanged during a gap in the archive."""
    version_at = run_lookup.version_at

    def last_known_version(*args: Any, **kwargs: Any) -> VersionBounds:
        bounds = version_at(*args, **kwargs)
        return bounds if bounds.low == bounds.high else VersionBounds(bounds.low, bounds.low)

    patches.set(run_lookup, "version_at", last_known_version)


@planted("archive", NO_FAULTS, nodes=1, sizes=SHORT_HISTORY)
def next_author(patches: Patches) -> None:
    """A change is attributed to the author of the next change."""
    collect = RecordCollector.records_between

    def collect_with_shifted_authors(self: RecordCollector, first_uid: int, last_uid: int) -> Records:
        records = collect(self, first_uid, last_uid)
        headers = records.metadata.copy()
        headers[:, AUTHOR] = np.roll(headers[:, AUTHOR], -1)
        return records._replace(metadata=headers)

    patches.set(RecordCollector, "records_between", collect_with_shifted_authors)


@planted("archive", NO_FAULTS, nodes=1, sizes={**FULL_ARCHIVE, "span_ms": MEDIUM_SPAN_MS})
def dead_rooms_stay(patches: Patches) -> None:
    """A full archive retains the history of deleted spaces, and evicts that of existing ones."""
    select_quiet_spaces = ChangesDatabase._select_quiet_spaces
    thin = ChangesDatabase.thin

    def thin_only_existing(
        self: ChangesDatabase, batch: ThinningBatch, fates: Mapping[int, SpaceLifecycle], now_ms: int
    ) -> int:
        with Patches() as temporary_patches:
            deleted_uids = [uid for uid, lifecycle in fates.items() if lifecycle is SpaceLifecycle.DELETED]
            temporary_patches.set(
                ChangesDatabase,
                "_select_quiet_spaces",
                lambda _, uids, rule: select_quiet_spaces(self, deleted_uids, rule),
            )
            return thin(self, batch, dict.fromkeys(fates, SpaceLifecycle.EXISTING), now_ms)

    patches.set(ChangesDatabase, "thin", thin_only_existing)


@planted("archive", KILLS, nodes=1, sizes=SHORT_HISTORY)
def period_unsynced(patches: Patches) -> None:
    """The undo log drops segments before their changes are durable in the archive."""
    record = ChangesDatabase.record

    def record_without_commit(self: ChangesDatabase, recorded: ArchiveProgress) -> None:
        with Patches() as temporary_patches:
            temporary_patches.set(ChangesDatabase, "commit", lambda _: None)
            record(self, recorded)

    patches.set(ChangesDatabase, "record", record_without_commit)


@planted("archive", KILLS, nodes=1, sizes=SHORT_HISTORY)
def hold_forgotten(patches: Patches) -> None:
    """After a start, the undo log does not keep the segments that the archive has yet to read."""
    open_cursor = UndoLog.open_cursor
    patches.set(UndoLog, "open_cursor", lambda self, position: open_cursor(self, position or self.tail))


@planted("archive", LAGGARDS, sizes={**SHORT_HISTORY, **SHORT_JOURNAL})
def gaps_stay_empty(patches: Patches) -> None:
    """Members send no history to fill the gaps in another member's archive."""
    patches.set(run_copy, "batch_for_gaps", lambda *args, **kwargs: run_copy.RunBatch([], []))

"""Describes the log entry that is being applied, for the code that takes and removes snapshots."""

from lastgood_server.node.log.levels import FIRST_BUILD, LAST_CHANGE_TIMES
from lastgood_server.node.log.results import SnapshotInfo
from lastgood_server.node.tables.log_clock import Stamp

EvictedSnapshot = tuple[SnapshotInfo, str]  # The snapshot, and an explanation for users.


class ApplyContext:
    """The log index, time and feature level of the entry that is being applied."""

    __slots__ = ("evicted_snapshots", "index", "is_disk_full", "level", "now_ms", "snapshot_id_min", "stamp", "wall_ms")

    def __init__(self, index: int, now_ms: int, wall_ms: int, level: int = FIRST_BUILD.level) -> None:
        self.index = index
        self.now_ms = now_ms  # Replicated time, which determines expiry.
        self.wall_ms = wall_ms  # The leader's wall-clock time.
        self.level = level
        self.is_disk_full = False  # If set, the leader may purge a space right after its deletion.
        # A space that this entry modifies stores this as the time of its last change.
        self.stamp: Stamp | None = (index, wall_ms) if level >= LAST_CHANGE_TIMES else None
        # The evictions that the result of the current operation reports.
        self.evicted_snapshots: list[EvictedSnapshot] = []
        # The lowest ID for a new snapshot. A bulk operation has a reserved ID in each space (`BulkBook.id_offset`).
        self.snapshot_id_min = 0

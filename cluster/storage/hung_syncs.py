"""Detects a sync that does not return. The latency metrics cannot show one, because they count only completed syncs."""

from collections.abc import Callable
from typing import Final

from lastgood_server.cluster.telemetry.logs import get_log
from lastgood_server.wal.running_syncs import RunningSync

log = get_log("cluster.disk_space")

# Shared storage can delay the syncs of all nodes at once, which must not remove them all from a load balancer.
HUNG_SYNC_S_MIN: Final = 5.0


class HungSyncMonitor:
    """Logs and describes a hung sync. Its attributes are as of the last `check`. Used only on the event loop."""

    def __init__(
        self,
        *,
        journal_path: str,
        journal_running_s: Callable[[], float | None],
        oldest_sync: Callable[[], RunningSync | None],
        quorum_timeout_s: float,
    ) -> None:
        self._journal_path = journal_path
        self._journal_running_s = journal_running_s
        self._oldest_sync = oldest_sync
        self._threshold_s = max(HUNG_SYNC_S_MIN, quorum_timeout_s)  # a leader tolerates syncs up to its timeout
        self._hung_sync: RunningSync | None = None
        self.is_journal_hung = False
        self.longest_running_s = 0.0

    @property
    def description(self) -> str | None:
        """Names the hung sync, or is None if there is none."""
        sync = self._hung_sync
        return None if sync is None else f"a sync of {sync.path} has been running for {sync.running_s:.0f} s"

    def check(self) -> None:
        journal_running_s = self._journal_running_s()
        journal_sync = None if journal_running_s is None else RunningSync(self._journal_path, journal_running_s)
        # The journal is reported in preference to an older sync, because only its sync stops replication.
        syncs = [sync for sync in (journal_sync, self._oldest_sync()) if sync is not None]
        self.longest_running_s = max((sync.running_s for sync in syncs), default=0.0)
        previous = self._hung_sync
        current = next((sync for sync in syncs if sync.running_s >= self._threshold_s), None)
        self._hung_sync = current
        self.is_journal_hung = current is not None and current is journal_sync
        if current is not None and (previous is None or previous.path != current.path):
            log.error("disk.sync_hung", path=current.path, running_s=round(current.running_s, 1))
        elif current is None and previous is not None:
            log.info("disk.sync_returned", path=previous.path, running_s=round(previous.running_s, 1))

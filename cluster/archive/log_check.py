"""Keeps an archive out of use if it holds changes that the cluster's log has lost.

That happens if a node starts from a copy whose archive is newer than its journal. The cluster then assigns the lost
versions and uids again, so the archive would return other states for them.

The archive has only committed changes, and each file knows the log entry of its newest one. If the journal lacks that
entry at startup, the archive stays closed. This is no proof yet, because the other members may have the entry. Once the
node has caught up, it has applied everything that was committed before it started, and its state decides.
"""

from contextlib import suppress
from functools import partial

from lastgood_server.cluster.archive.archivist import Archivist
from lastgood_server.cluster.telemetry.logs import get_log
from lastgood_server.node.archive.file import DAMAGED_DIRECTORY
from lastgood_server.node.log.commands import BadCommand, decode_command
from lastgood_server.node.machine import StateMachine
from lastgood_server.node.tables.log_clock import Stamp
from lastgood_server.wal.checks import Corrupt
from lastgood_server.wal.journal import RaftJournal

log = get_log("cluster.archivist")


class ArchiveLogCheck:
    """Compares the newest changes of the archive's files with the log. It must be created before they are opened."""

    def __init__(
        self, archivist: Archivist, machine: StateMachine, journal: RaftJournal, newest_changes: list[Stamp]
    ) -> None:
        self._archivist = archivist
        self._machine = machine
        self._journal = journal
        self._unchecked_changes = newest_changes
        if not all(map(self._matches_journal, newest_changes)):
            archivist.archive.withhold("the archive is newer than the journal, and is unused until the node is ready")

    def _matches_journal(self, change: Stamp) -> bool:
        index, wall_ms = change
        if index <= self._machine.applied_index or index < self._journal.first_index:
            return not self._machine.registry.clock.contradicts(change)
        with suppress(BadCommand, Corrupt, OSError):  # a Raft no-op, or an error that the replay handles
            for command, _, _ in self._journal.entries(index, index + 1):
                return decode_command(command).wall_ms == wall_ms
        return False

    def _is_lost(self, change: Stamp) -> bool:
        index, _ = change
        return index > self._machine.applied_index or self._machine.registry.clock.contradicts(change)

    async def conclude(self) -> None:
        """Lets the node use its archive, or an empty one. Call it when the node has caught up, with a valid state."""
        archivist = self._archivist
        lost_changes = [*filter(self._is_lost, self._unchecked_changes)]
        self._unchecked_changes = []
        if lost_changes:
            index, _ = max(lost_changes)
            reason = f"the cluster has lost archived log entry {index}, so the archive is moved to {DAMAGED_DIRECTORY}/"
            log.error("archive.newer_than_log", reason=reason)
            await archivist.thread.do(partial(archivist.archive.replace_files, reason))
            archivist.clear_cache()
        else:
            await archivist.thread.do(archivist.archive.release)

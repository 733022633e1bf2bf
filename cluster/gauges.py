"""The gauges that are read from a node's parts whenever its metrics are requested."""

from collections.abc import Sequence

from lastgood.api.answers import IndexInfo
from lastgood_server.cluster.consensus.replica import Replica
from lastgood_server.cluster.sandbox.budget import NODE_BUDGET
from lastgood_server.cluster.storage.disk_space import DiskMonitor
from lastgood_server.cluster.telemetry.metrics import Metrics, memory_limit_bytes
from lastgood_server.node.machine import StateMachine
from lastgood_server.wal.journal import RaftJournal
from lastgood_server.wal.undo_log import UndoLog


def sample_node_gauges(
    metrics: Metrics,
    *,
    replica: Replica,
    machine: StateMachine,
    journal: RaftJournal,
    undo: UndoLog,
    disks: DiskMonitor,
) -> None:
    """Sets the gauges from existing counters. It may iterate over the spaces in use, but never over their pages."""
    registry = machine.registry
    metrics.set("applied_index", max(machine.applied_index, replica.applied_index))
    metrics.set("commit_index", replica.commit_index)
    metrics.set("raft_term", replica.term)
    metrics.set("feature_level", registry.level)
    metrics.set("raft_is_leader", 1 if replica.role == "leader" else 0)
    metrics.set("has_leader", 1 if replica.leader is not None else 0)
    peers = replica.peers()
    metrics.set("raft_peers_reachable", sum(peer.reachable for peer in peers))
    metrics.set("raft_voters", sum(peer.voter for peer in peers) + replica.is_voter)
    metrics.set("raft_voters_reachable", sum(peer.voter and peer.reachable for peer in peers) + replica.is_voter)
    metrics.set("journal_bytes", journal.bytes_kept)
    metrics.set("journal_first_index", journal.first_index)
    metrics.counters["journal_syncs"] = replica.sync_count
    metrics.set("undo_bytes", registry.undo_index.bytes)
    metrics.set("undo_disk_bytes", undo.bytes_allocated_with_spare)
    metrics.set("spaces", len(registry.by_name))
    metrics.set("spaces_with_deadline", registry.deadlines.space_count)
    metrics.set("expiry_backlog_seconds", (registry.deadlines.backlog_ms(registry.now_ms) or 0) / 1000)
    metrics.counters["spaces_expired"] = registry.deadlines.expired_count
    metrics.set("snapshots", registry.spaces.snapshots)
    metrics.set("updates_open", len(registry.updates.open))
    metrics.set("locks", len(registry.locks.table.rows))
    metrics.set("lock_holders", len(registry.locks.lease_by_holder))
    metrics.set("sessions", len(registry.idempotency.sessions))
    metrics.set("idempotency_keys", len(registry.idempotency.keys))
    metrics.set("idempotency_used_ratio", registry.idempotency.used_ratio)
    heaps = registry.heaps.heaps.values()
    metrics.set("heap_bytes", sum(heap.slots * heap.page_size for heap in heaps))
    metrics.set("heap_used_bytes", sum(heap.used_slots * heap.page_size for heap in heaps))
    disk = disks.local_disk
    metrics.set("disk_free_bytes", disk.free_bytes)
    metrics.set("disk_free_ratio", disk.free_bytes / disk.total_bytes if disk.total_bytes else 0)
    metrics.set("disk_needed_bytes", disk.needed_bytes)
    metrics.set("disk_full", 1 if disk.full else 0)
    metrics.set("disk_sync_running_seconds", disks.syncs.longest_running_s)
    metrics.set("memory_private_bytes", NODE_BUDGET.node_bytes())
    metrics.set("memory_limit_bytes", memory_limit_bytes())


def sample_index_gauges(metrics: Metrics, indexes: Sequence[IndexInfo]) -> None:
    building = [index for index in indexes if not index.ready and index.error is None]
    metrics.set("indexes", len(indexes))
    metrics.set("indexes_building", len(building))
    metrics.set("indexes_failed", sum(index.error is not None for index in indexes))
    metrics.set("indexes_progress_ratio", min((index.progress for index in building), default=1))
    metrics.set("indexes_spaces", sum(index.spaces for index in indexes))
    metrics.set("indexes_memory_bytes", sum(index.memory_bytes for index in indexes))

"""Metrics of one node. Updates only change numbers; Prometheus families are made when they are requested.

All names exist from the start, and none has a label per space. Everything runs on the event loop; counts of threads are
read by a sampler.
"""

from __future__ import annotations

import os
import time
from bisect import bisect_left
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import accumulate, zip_longest
from pathlib import PurePosixPath
from typing import Any, Final

from prometheus_client import CollectorRegistry, ProcessCollector
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily
from prometheus_client.exposition import choose_encoder
from prometheus_client.registry import Collector

from lastgood_server.cluster.telemetry.tracing import Tracer
from lastgood_server.node.log.levels import RELEASE

# 0.1 s · 2ⁿ, n = 0…7, as released dashboards know them, and finer ones below.
SNAPSHOT_BOUNDS_S: Final = (
    0.0005, 0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.4, 0.8, 1.6, 3.2, 6.4, 12.8,
)  # fmt: skip
LATENCY_BOUNDS_S: Final = (0.0005, 0.001, 0.002, 0.004, 0.008, 0.016, 0.032, 0.064, 0.128, 0.256, 0.512, 1.024, 4.096)
FSYNC_BOUNDS_S: Final = (0.00005, 0.0001, 0.0002, 0.0005, 0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.5, 1.0)
# Only a few, because each operation has a histogram.
REQUEST_BOUNDS_S: Final = (0.001, 0.004, 0.016, 0.064, 0.256, 1.024, 4.096, 16.384)
BATCH_BOUNDS: Final = (1, 2, 4, 8, 16, 32, 64, 128, 256, 512, 1024, 2048, 4096)
WINDOW_S: Final = 300
PAGE_BYTES: Final = os.sysconf("SC_PAGE_SIZE")


class Histogram:
    """Counts values by upper bound. `observe` takes a bisection and three additions."""

    __slots__ = ("bounds", "counts", "total")

    def __init__(self, bounds: tuple[float, ...]) -> None:
        self.bounds = bounds
        self.counts = [0] * (len(bounds) + 1)
        self.total = 0.0

    def observe(self, value: float) -> None:
        self.counts[bisect_left(self.bounds, value)] += 1
        self.total += value

    def quantile(self, share: float, since: Sequence[int] = ()) -> float | None:
        """Smallest bound that covers this share of the values counted after `since`, an earlier `counts`. None if there
        are none."""
        counts = [now - before for now, before in zip_longest(self.counts, since, fillvalue=0)]
        wanted = share * sum(counts)
        if not wanted:
            return None
        place = next(place for place, running in enumerate(accumulate(counts)) if running >= wanted)
        return self.bounds[min(place, len(self.bounds) - 1)]

    def buckets(self) -> list[tuple[str, float]]:
        running = 0
        rows: list[tuple[str, float]] = []
        for bound, count in zip((*self.bounds, float("inf")), self.counts, strict=True):
            running += count
            rows.append(("+Inf" if bound == float("inf") else str(float(bound)), running))
        return rows


class SlidingSums:
    """Sums of two numbers over the last `seconds`, counted by whole seconds; at most `seconds` + 1 entries."""

    __slots__ = ("_clock_s", "_entries", "_seconds")

    def __init__(self, seconds: int, clock_s: Callable[[], float]) -> None:
        self._seconds = seconds
        self._clock_s = clock_s
        self._entries: deque[list[float]] = deque()

    def add(self, first: float, second: float) -> None:
        now = int(self._clock_s())
        if self._entries and self._entries[-1][0] == now:
            self._entries[-1][1] += first
            self._entries[-1][2] += second
        else:
            self._entries.append([now, first, second])
            self._drop(now)

    def sums(self) -> tuple[float, float]:
        self._drop(int(self._clock_s()))
        return sum(entry[1] for entry in self._entries), sum(entry[2] for entry in self._entries)

    def _drop(self, now: int) -> None:
        while self._entries and self._entries[0][0] <= now - self._seconds:
            self._entries.popleft()


def resident_bytes() -> int:
    """Returns the resident memory of this process; 0 without /proc."""
    try:
        with open("/proc/self/statm", encoding="ascii") as statm:
            return int(statm.read().split()[1]) * PAGE_BYTES
    except OSError:
        return 0


def private_bytes() -> int:
    """Returns the resident memory of this process that no file backs, so that the kernel can't take it back; 0 without
    /proc."""
    try:
        with open("/proc/self/statm", encoding="ascii") as statm:
            _, resident, shared, *_ = map(int, statm.read().split())
    except OSError:
        return 0
    return (resident - shared) * PAGE_BYTES


def memory_limit_bytes(root: str = "/") -> int:
    """Returns the machine's memory, or less if the control groups of this process allow less."""
    limit = os.sysconf("SC_PHYS_PAGES") * PAGE_BYTES
    try:
        with open(f"{root}proc/self/cgroup", encoding="utf-8") as groups:
            rows = [line.rstrip("\n").split(":", 2) for line in groups]
    except OSError:
        return limit
    for _, controllers, own in rows:
        if not controllers:  # version 2
            folder, name = f"{root}sys/fs/cgroup", "memory.max"
        elif "memory" in controllers.split(","):  # version 1
            folder, name = f"{root}sys/fs/cgroup/memory", "memory.limit_in_bytes"
        else:
            continue
        for group in (PurePosixPath(own), *PurePosixPath(own).parents):
            try:
                with open(f"{folder}{group}/{name}", encoding="ascii") as allowed:
                    limit = min(limit, int(allowed.read()))
            except (OSError, ValueError):  # there is no such file, or it says `max`
                continue
    return limit


# name -> help. The names have the prefix `lastgood_` in the output. Set by `Metrics.set`, mostly in a sampler.
GAUGES: Final[dict[str, str]] = {
    "applied_index": "Log index whose effects are complete on this node",
    "commit_index": "Log index known to be committed",
    "raft_term": "Current Raft term",
    "feature_level": "Feature level of the cluster, as this node has applied it",
    "raft_is_leader": "1 on the leader, else 0",
    "has_leader": "1 while this node knows a leader that has a majority, else 0",
    "other_clusters": "Clusters of the same data that run beside this one: predecessors and successors by `recover`",
    "ready": "1 while /readyz answers 200, else 0",
    "raft_peers_reachable": "Peers that this node hears",
    "raft_voters": "Members that vote",
    "raft_voters_reachable": "Of these, those that this node hears, itself included",
    "journal_bytes": "Bytes of the journal kept on disk",
    "journal_first_index": "Oldest log index in the journal",
    "checkpoint_index": "Log index of the newest durable checkpoint",
    "undo_bytes": "Bytes of the undo log that count towards its bound",
    "undo_disk_bytes": "Bytes of the undo log on disk",
    "heap_bytes": "Bytes of the page heap on disk",
    "heap_used_bytes": "Of these, bytes that the live state, snapshots and checkpoints need",
    "disk_free_bytes": "Free space on the data disk",
    "archive_bytes": "Bytes on disk of older changes and states",
    "archive_changes_seconds": "For how long back this node has each change of all living spaces, at most a day",
    "archive_seconds": "For how long back this node has each second of all living spaces, at most a day",
    "archive_minutes_seconds": "For how long back this node has each minute of all living spaces, at most 7 days",
    "disk_free_ratio": "Share of the data disk that is free, from 0 to 1",
    "disk_needed_bytes": "Writes are refused where less of the data disk is free",
    "disk_full": "1 while the data disk has too little free space for writes, else 0",
    "clock_seconds": "The node's clock, in seconds since 1970",
    "memory_private_bytes": "Memory of this node that no file backs, so that the kernel can't take it back",
    "memory_limit_bytes": "Memory that this node may use: the machine's, or what its control group allows",
    "spaces": "Spaces",
    "snapshots": "Snapshots",
    "updates_open": "Commit-confirmed updates that are open",
    "sessions": "SDK sessions open in the log",
    "idempotency_keys": "Idempotency keys kept",
    "batch_queue_operations": "Operations that wait for the next batch",
    "batch_queue_bytes": "Bytes that wait for the next batch",
    "stream_connections": "Open /v1/stream connections",
    "http_connections": "Open HTTP connections, streams included",
    "http_requests_open": "HTTP requests being answered",
    "request_bodies_bytes": "Bytes of request bodies that are held",
    "stream_answers_bytes": "Bytes that open reads of all streams may answer, or have answered and not yet sent",
    "downloads": "Long reads that are being sent",
    "event_streams": "Open server-sent event streams",
    "audit_index": "Log index of the newest audit at which all nodes that were heard agreed",
    "transfers_running": "Transfers that run now, both directions",
    "transfers_unhealthy": "Always 0: kept for dashboards of earlier releases",
    "transfer_limit_bytes_per_s": "The lowest limit of rate of a running transfer; 0 when none has one",
    "pages_rotten": "Pages that are known to be rotten and not yet repaired",
    "scrub_pass_seconds": "How long the last whole pass of the scrub took",
    "scrub_damages": "Damages other than pages that the scrub found and that are still there",
    "tls_certificate_expires_seconds": "When this node's certificate expires, in seconds since 1970; 0 without TLS",
}
COUNTERS: Final[dict[str, str]] = {
    "replays": "Repeated requests that got their first answer again",
    "checkpoints": "Checkpoints made durable",
    "archive_losses": "Times that this node lost older states before their time: the log event archive.history_lost",
    "journal_syncs": "Group fdatasyncs of the journal",
    "http_connections_refused": "HTTP connections refused because too many were open",
    "http_connections_dropped": "HTTP connections ended because they were too slow, or idle while others wanted in",
    "http_shortcut_misses": "Loads and saves of a state by HTTP that did not take the shortcut for usual requests",
    "updates_expired": "Updates that this node applied as not confirmed in time, replay after a start included",
    "leader_changes": "Leader changes seen",
    "transfer_resent_bytes": "Bytes that a transfer asked for twice",
    "transfer_resumes": "Transfers that went on after a cut",
    "stream_bytes_sent": "Bytes of streams (send, backup) that clients say they have taken out through this node",
    "stream_bytes_received": "Bytes of streams (receive, restore) that clients say they have brought through this node",
    "transfers_outrun": "Transfers that had to bring as much as the one right before: writes outrun them",
    "transfer_link_changes": "Always 0: kept for dashboards of earlier releases",
    "pages_found_rotten": "Pages whose stored bytes were not those of their digest",
    "pages_repaired": "Rotten pages that were put right from a peer",
    "scrub_bytes": "Bytes that the scrub has read and checked",
    "scrub_passes": "Whole passes of the scrub",
    "refused_full": "Requests refused because too few nodes had free disk space",
    "unauthorized": "Requests without a valid token",
    "forbidden_by_role": "Requests whose token has too low a role, or other prefixes",
    "tls_handshakes_failed": "Connections that ended in the TLS handshake",
    "security_reloads": "Certificates or tokens loaded anew while running",
    "security_reloads_refused": "Certificates or tokens that could not be used, so the old ones stayed",
    "audits": "Audits whose digest this node knows",
    "audits_diverged": "Audits at which this node's state differed from the others'",
    "audits_undecided": "Audits at which states differed and no majority agreed: look at the logs at once",
    "states_lost": "Times that this node gave its state up because it was damaged or differed from the others'",
    "states_fetched": "Times that a state given up, or damaged at start, was replaced by a peer's",
}


class Metrics(Collector):
    """All metrics of a node, in a registry of their own. `env` and `cluster` label the rollback rate."""

    def __init__(
        self,
        *,
        env: str = "",
        cluster: str = "",
        clock_s: Callable[[], float] = time.monotonic,
        memory_bytes: Callable[[], int] = resident_bytes,
    ) -> None:
        self.env = env
        self.cluster = cluster
        self.tracer: Tracer | None = None
        self.role = "follower"
        self.raft_snap_save_failures = 0
        self.gauges: dict[str, float] = dict.fromkeys(GAUGES, 0)
        self.counters: dict[str, int] = dict.fromkeys(COUNTERS, 0)
        self.requests: dict[tuple[str, int], int] = {}
        self.request_latency: dict[str, Histogram] = {}
        self.snapshot_latency = {"ok": Histogram(SNAPSHOT_BOUNDS_S), "error": Histogram(SNAPSHOT_BOUNDS_S)}
        self._histograms: dict[str, tuple[str, Histogram]] = {}
        add = self._add_histogram
        self.commit_latency = add("commit_latency_seconds", "From propose to applied", LATENCY_BOUNDS_S)
        self.queue_wait = add(
            "queue_wait_seconds", "Of the oldest write of a batch, before it is proposed", LATENCY_BOUNDS_S
        )
        self.rollback_latency = add("rollback_latency_seconds", "Rollbacks, from request to answer", SNAPSHOT_BOUNDS_S)
        self.journal_fsync = add("journal_fsync_seconds", "Group fdatasync of the journal", FSYNC_BOUNDS_S)
        self.batch_operations = add("batch_operations", "Operations in one command", BATCH_BOUNDS)
        self.checkpoint_duration = add("checkpoint_seconds", "Checkpoints, freeze to durable", LATENCY_BOUNDS_S)
        self.transfer_bytes = {"in": 0, "out": 0}
        self.page_bytes = {"raw": 0, "lz4": 0, "zstd": 0}
        self.snapshot_send_rate = 0.0  # bytes/s that this node sends to others
        self.backups = {"": 0.0}  # prefix -> when a complete backup of it last finished
        self._rollbacks = SlidingSums(WINDOW_S, clock_s)
        self.refused = SlidingSums(WINDOW_S, clock_s)  # for lack of disk space, and because of too many requests
        self.memory_bytes = memory_bytes
        self._samplers: list[Callable[[Metrics], None]] = []
        self.registry = CollectorRegistry()
        self.registry.register(self)
        ProcessCollector(registry=self.registry)

    def _add_histogram(self, name: str, text: str, bounds: tuple[float, ...]) -> Histogram:
        made = Histogram(bounds)
        self._histograms[name] = (text, made)
        return made

    # ------------------------------------------------------------ updates, cheap

    def count_request(self, op: str, status: int, seconds: float | None = None) -> None:
        """Counts an answer to `op` (an operationId, or `unknown`), on HTTP or the stream. `seconds`: if the operation
        was executed."""
        key = (op, status)
        requests = self.requests
        requests[key] = requests.get(key, 0) + 1
        if status in (429, 507):
            self.refused.add(status == 507, status == 429)
            self.counters["refused_full"] += status == 507
        if seconds is not None:
            latency = self.request_latency.get(op)
            if latency is None:
                latency = self.request_latency[op] = Histogram(REQUEST_BOUNDS_S)
            latency.observe(seconds)

    def snapshot_done(self, seconds: float, *, ok: bool) -> None:
        self.snapshot_latency["ok" if ok else "error"].observe(seconds)

    def rollback_done(self, seconds: float, *, ok: bool) -> None:
        self.rollback_latency.observe(seconds)
        self._rollbacks.add(1, 1 if ok else 0)

    def set(self, name: str, value: float) -> None:
        """Sets a gauge of GAUGES. Raises KeyError for an unknown name, so that typos are noticed."""
        if name not in self.gauges:
            raise KeyError(name)
        self.gauges[name] = value

    def add(self, name: str, count: int = 1) -> None:
        """Raises a counter of COUNTERS. Raises KeyError for an unknown name."""
        self.counters[name] += count

    def sample_with(self, sampler: Callable[[Metrics], None]) -> None:
        """Runs `sampler(metrics)` before each collection, to refresh gauges that are not updated otherwise."""
        self._samplers.append(sampler)

    # ------------------------------------------------------------ output

    @property
    def rollback_success_rate(self) -> float:
        """Share of successful rollbacks in the last five minutes; 1 if there were none."""
        tried, succeeded = self._rollbacks.sums()
        return succeeded / tried if tried else 1.0

    def render(self, accept: str = "") -> tuple[bytes, str]:
        encoder, content_type = choose_encoder(accept)
        return encoder(self.registry), content_type

    def describe(self) -> list[Any]:
        return []

    def collect(self) -> Iterator[Any]:
        for sampler in self._samplers:
            sampler(self)
        yield from self._golden()
        for name, text in GAUGES.items():
            yield GaugeMetricFamily(f"lastgood_{name}", text, value=self.gauges[name])
        for name, text in COUNTERS.items():
            yield CounterMetricFamily(f"lastgood_{name}", text, value=self.counters[name])
        build = {(RELEASE,): (1,)}
        yield _family(GaugeMetricFamily, "lastgood_build_info", "1, with the release that runs", ["version"], build)
        text = "When this node last heard that a run of backups had saved all (with `prefix`), in seconds since 1970"
        backups = GaugeMetricFamily("lastgood_backup_finished_seconds", text)
        for prefix, at_s in self.backups.items():
            backups.add_sample(backups.name, {"prefix": prefix} if prefix else {}, at_s)
        yield backups
        requests = {(op, str(status)): (count,) for (op, status), count in sorted(self.requests.items())}
        text = "Answers by operation and status"
        yield _family(CounterMetricFamily, "lastgood_requests", text, ["op", "status"], requests)
        took = {(op,): (one.buckets(), one.total) for op, one in sorted(self.request_latency.items())}
        text = "From a request to its answer, by operation"
        yield _family(HistogramMetricFamily, "lastgood_request_duration_seconds", text, ["op"], took)
        moved = {(direction,): (count,) for direction, count in self.transfer_bytes.items()}
        text = "Bytes moved by transfers"
        yield _family(CounterMetricFamily, "lastgood_transfer_bytes", text, ["direction"], moved)
        pages = {(codec,): (count,) for codec, count in self.page_bytes.items()}
        text = "Page bytes that came, by how they were packed"
        yield _family(CounterMetricFamily, "lastgood_transfer_page_bytes", text, ["codec"], pages)
        for name, (text, histogram) in self._histograms.items():
            row = {(): (histogram.buckets(), histogram.total)}
            yield _family(HistogramMetricFamily, f"lastgood_{name}", text, [], row)

    def _golden(self) -> Iterator[Any]:
        """Metrics with fixed names, which released dashboards use."""
        snapshots = {(status,): (one.buckets(), one.total) for status, one in self.snapshot_latency.items()}
        text = "Snapshots, request to root"
        yield _family(HistogramMetricFamily, "sync_snapshot_latency_seconds", text, ["status"], snapshots)
        rate = {(self.env, self.cluster): (self.rollback_success_rate,)}
        text = "Rollbacks of the last five minutes that succeeded"
        yield _family(GaugeMetricFamily, "sync_rollback_success_rate", text, ["env", "cluster"], rate)
        memory = {(self.role,): (self.memory_bytes(),)}
        yield _family(GaugeMetricFamily, "sync_memory_bytes_used", "Resident memory of the node", ["role"], memory)
        yield CounterMetricFamily(
            "raft_snap_save_failures",
            "Checkpoints that could not be made durable, attempts at a transfer that came to nothing",
            value=self.raft_snap_save_failures,
        )
        yield GaugeMetricFamily(
            "snapshot_send_rate", "Bytes a second that go out to other nodes", value=self.snapshot_send_rate
        )


def _family(kind: Any, name: str, text: str, labels: list[str], rows: Mapping[Any, tuple[Any, ...]]) -> Any:
    family = kind(name, text, labels=labels)
    for row, value in rows.items():
        family.add_metric(row, *value)
    return family

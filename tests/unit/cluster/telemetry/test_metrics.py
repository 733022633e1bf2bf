"""Metric names, sliding windows, histograms and memory measurements."""

import mmap
import os
import re
from pathlib import Path

import pytest
from prometheus_client.parser import text_string_to_metric_families

from lastgood_server.cluster.telemetry.metrics import (
    COUNTERS,
    GAUGES,
    Histogram,
    Metrics,
    SlidingSums,
    memory_limit_bytes,
    private_bytes,
    resident_bytes,
)


class Clock:
    def __init__(self):
        self.now = 1000.0

    def __call__(self):
        return self.now


def values(metrics):
    """Sample name with labels -> value."""
    text = metrics.render()[0].decode()
    return {
        (sample.name, tuple(sorted(sample.labels.items()))): sample.value
        for family in text_string_to_metric_families(text)
        for sample in family.samples
    }


@pytest.fixture
def clock():
    return Clock()


@pytest.fixture
def metrics(clock):
    return Metrics(env="prod", cluster="c", clock_s=clock, memory_bytes=lambda: 42)


def test_all_metrics_exist_from_startup(metrics):
    found = values(metrics)
    for status in ("ok", "error"):
        for bound in [0.1 * 2**n for n in range(8)]:
            assert ("sync_snapshot_latency_seconds_bucket", (("le", str(round(bound, 1))), ("status", status))) in found
    assert found[("sync_rollback_success_rate", (("cluster", "c"), ("env", "prod")))] == 1
    assert found[("sync_memory_bytes_used", (("role", "follower"),))] == 42
    assert found[("raft_snap_save_failures_total", ())] == 0
    assert found[("snapshot_send_rate", ())] == 0
    for name in GAUGES:
        assert found[(f"lastgood_{name}", ())] == 0
    for name in COUNTERS:
        assert found[(f"lastgood_{name}_total", ())] == 0


def test_metric_names_have_a_known_prefix(metrics):
    golden = ("sync_", "raft_snap_save_failures", "snapshot_send_rate", "process_")
    for name, _ in values(metrics):
        assert name.startswith(("lastgood_", *golden)), name


@pytest.mark.parametrize(
    "place", ["docs/operations.md", "deploy/prometheus/alerts.yml", "deploy/grafana/dashboards/lastgood.json"]
)
def test_metrics_in_manual_alerts_and_dashboards_exist(metrics, place):
    """An alert on a counter without its `_total` never fires."""
    text = (Path(__file__).parents[4] / place).read_text(encoding="utf-8")
    metrics.count_request("putData", 200, 0.003)  # a row for each operation that was asked for
    scraped = {name for name, _ in values(metrics)}
    named = set(re.findall(r"\b(?:lastgood|sync)_[a-z_]+", text))
    assert named
    assert named - scraped == set()


def test_rollback_rate_covers_last_five_minutes(metrics, clock):
    metrics.record_rollback(0.01, ok=True)
    metrics.record_rollback(0.01, ok=False)
    assert metrics.rollback_success_rate == 0.5
    clock.now += 299
    assert metrics.rollback_success_rate == 0.5
    metrics.record_rollback(0.01, ok=True)
    clock.now += 1
    assert metrics.rollback_success_rate == 1
    clock.now += 1000
    assert metrics.rollback_success_rate == 1


def test_transfer_metrics_are_sampled_on_scrape(metrics):
    def sample(asked):
        asked.snapshot_send_rate = 5_000_000.0
        asked.transfer_bytes["out"] = 50_000_000

    metrics.add_sampler(sample)
    found = values(metrics)
    assert found[("snapshot_send_rate", ())] == 5_000_000
    assert found[("lastgood_transfer_bytes_total", (("direction", "out"),))] == 50_000_000


def test_windows_are_bounded(clock):
    window = SlidingSums(10, clock)
    for _ in range(1000):
        window.add(1, 2)
        clock.now += 0.7
    assert len(window._entries) <= 11
    assert window.sums()[1] == 2 * window.sums()[0]


def test_a_histogram_counts_each_value_once():
    histogram = Histogram((1, 2, 4))
    for value in (0.5, 1, 1.5, 4, 5):
        histogram.observe(value)
    assert histogram.buckets() == [("1.0", 2), ("2.0", 3), ("4.0", 4), ("+Inf", 5)]
    assert histogram.total == 12


def test_requests_are_counted_by_operation_and_status(metrics):
    metrics.count_request("putData", 200)
    metrics.count_request("putData", 200)
    metrics.count_request("putData", 409)
    found = values(metrics)
    assert found[("lastgood_requests_total", (("op", "putData"), ("status", "200")))] == 2
    assert found[("lastgood_requests_total", (("op", "putData"), ("status", "409")))] == 1


def test_latency_excludes_requests_refused_before_dispatch(metrics):
    metrics.count_request("putData", 200, 0.003)
    metrics.count_request("putData", 200, 0.3)
    metrics.count_request("putData", 403)
    found = values(metrics)
    name, op = "lastgood_request_duration_seconds", ("op", "putData")
    assert found[(f"{name}_count", (op,))] == 2
    assert found[(f"{name}_bucket", (("le", "0.004"), op))] == 1


def test_names_follow_promtool_rules(metrics):
    """`promtool check metrics`: help for all, base units in full, `_total` for counters only."""
    metrics.count_request("putData", 200, 0.003)
    short = re.compile(r"_(s|ms|us|ns|sec|b|kb|mb|gb|m|h|d)(_|$)")
    released = {"lastgood_transfer_limit_bytes_per_s"}  # keeps its name
    for family in metrics.collect():
        assert family.documentation, family.name
        assert family.name in released or not short.search(family.name), family.name
        assert not re.search(r"_(total|count|sum|bucket|info)$", family.name) or family.name.endswith("build_info")
        assert not re.search("gauge|counter|histogram|summary|[A-Z:]", family.name), family.name


def test_samplers_run_before_each_collection(metrics):
    seen = iter([7, 8])
    metrics.add_sampler(lambda m: m.set("applied_index", next(seen)))
    assert values(metrics)[("lastgood_applied_index", ())] == 7
    assert values(metrics)[("lastgood_applied_index", ())] == 8


def test_unknown_metric_name_raises_key_error(metrics):
    with pytest.raises(KeyError):
        metrics.set("aplied_index", 1)
    with pytest.raises(KeyError):
        metrics.add("elektions")


def test_private_memory_excludes_file_backed_pages(tmp_path):
    size = 32 << 20
    with open(tmp_path / "file", "wb+") as file:
        file.write(bytes(size))
        file.flush()
        with mmap.mmap(file.fileno(), 0) as mapped:
            resident, private = resident_bytes(), private_bytes()
            assert mapped[:: mmap.PAGESIZE] == bytes(size // mmap.PAGESIZE)  # touches each page
            assert resident_bytes() - resident > size * 0.9
            assert private_bytes() - private < size * 0.1
    private = private_bytes()
    with mmap.mmap(-1, size, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS) as held:  # no memory that was freed before
        held[:: mmap.PAGESIZE] = bytes(size // mmap.PAGESIZE)
        assert private_bytes() - private > size * 0.9


@pytest.mark.parametrize(
    ("groups", "limits", "expected"),
    [
        ("0::/a/b\n", {"a/b/memory.max": "max", "a/memory.max": "4096"}, 4096),
        ("5:cpu:/x\n4:memory:/a/b\n0::/\n", {"memory/a/b/memory.limit_in_bytes": "8192"}, 8192),
        ("4:cpu,memory:/docker/1\n", {"memory/memory.limit_in_bytes": "8192"}, 8192),  # a container sees its own as /
        ("4:memory:/\n", {"memory/memory.limit_in_bytes": "9223372036854771712"}, None),  # version 1 for "none"
        ("0::/\n", {}, None),
    ],
)
def test_a_control_group_of_either_version_limits_memory(tmp_path, groups, limits, expected):
    (tmp_path / "proc/self").mkdir(parents=True)
    (tmp_path / "proc/self/cgroup").write_text(groups)
    for name, text in limits.items():
        place = tmp_path / "sys/fs/cgroup" / name
        place.parent.mkdir(parents=True, exist_ok=True)
        place.write_text(f"{text}\n")
    machine = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    assert memory_limit_bytes(f"{tmp_path}/") == (expected or machine)

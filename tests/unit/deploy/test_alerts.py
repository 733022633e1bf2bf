"""Checks with promtool when each alert in deploy/prometheus/alerts.yml fires, and that restarts fire none."""

import json
import re
import shutil
import subprocess
from pathlib import Path

import pytest
import yaml

ROOT = Path(__file__).parents[3]
ALERTS = ROOT / "deploy/prometheus/alerts.yml"
RULES = [rule for group in yaml.safe_load(ALERTS.read_text())["groups"] for rule in group["rules"]]
ON = "1+0xN"  # until the end
OFF = "0+0xN"
HEALTHY = {
    "up": ON,
    "lastgood_ready": ON,
    "lastgood_has_leader": ON,
    "lastgood_other_clusters": OFF,
    "lastgood_raft_voters": "3+0xN",
    "lastgood_raft_voters_reachable": "3+0xN",
    "lastgood_disk_free_ratio": "0.5+0xN",
    "lastgood_disk_full": OFF,
    "lastgood_disk_sync_running_seconds": OFF,
    "lastgood_archive_changes_seconds": "86400+0xN",
    "lastgood_archive_seconds": "86400+0xN",
    "lastgood_archive_minutes_seconds": "604800+0xN",
    "lastgood_archive_bytes": "9+0xN",
    "lastgood_archive_losses_total": OFF,
    "lastgood_archive_stalled": OFF,
    "lastgood_refused_full_total": OFF,
    "lastgood_unauthorized_total": OFF,
    "lastgood_forbidden_by_role_total": OFF,
    "lastgood_clock_seconds": "0+STEPxN",
    "lastgood_memory_limit_bytes": "100+0xN",
    'sync_memory_bytes_used{role="leader"}': "95+0xN",  # most of it pages of files
    "lastgood_memory_private_bytes": "70+0xN",
    "sync_rollback_success_rate": ON,
    "lastgood_pages_found_rotten_total": OFF,
    "lastgood_pages_rotten": OFF,
    "lastgood_scrub_damages": OFF,
    "lastgood_audits_diverged_total": OFF,
    "lastgood_audits_undecided_total": OFF,
    "lastgood_tls_certificate_expires_seconds": f"{30 * 86400}+0xN",
    "lastgood_backup_finished_seconds": OFF,
    "lastgood_cluster_save_finished_seconds": OFF,
}
INCOMPLETE, RECEIVED = "lastgood_history_incomplete", "lastgood_history_received_bytes_total"
NODES = ("n1", "n2", "n3")
GONE = dict.fromkeys(HEALTHY, "1+0x9 stale") | {"up": "1+0x9 0+0xN"}
UNDISCOVERED = dict.fromkeys(HEALTHY, "1+0x9 stale")
CHANGES, SECONDS, MINUTES = KEPT = [f"lastgood_archive_{what}seconds" for what in ("changes_", "", "minutes_")]


def bucket(histogram: str, le: object) -> str:
    status = ',status="ok"' if histogram.startswith("sync") else ""
    return f'{histogram}_bucket{{le="{le}"{status}}}'


def slow(histogram: str, bound: float) -> dict[str, str]:
    """Ten a minute, all of them longer than `bound`."""
    return {bucket(histogram, le): f"0+{count}xN" for le, count in ((bound, 0), (bound * 2, 10), ("+Inf", 10))}


def fast(histogram: str, bound: float) -> dict[str, str]:
    return {bucket(histogram, le): "0+10xN" for le in (bound, bound * 2, "+Inf")}


# What differs from three healthy nodes by node, the minute of asking, and the alerts that fire then.
CASES = {
    "healthy": ({}, 60, ""),
    "restart": ({"n1": {"up": "1+0x9 0 0 0 1+0xN", "lastgood_ready": "1+0x9 stale _ 0 0 1+0xN"}}, 14, ""),
    "all restart": ({node: {"lastgood_has_leader": "1+0x9 0 0 1+0xN"} for node in NODES}, 11, ""),
    "election": ({"n1": {"sync_rollback_success_rate": "1+0x9 0+0x4 1+0xN"}}, 14, ""),
    "node down": ({"n2": GONE}, 16, "NodeNotReady"),
    "node not ready": ({"n2": {"lastgood_ready": OFF}}, 16, "NodeNotReady"),
    "minority cut off": ({"n2": {"lastgood_has_leader": OFF}}, 16, ""),
    "majority lost": ({"n1": GONE, "n2": GONE, "n3": {"lastgood_has_leader": OFF}}, 16, "NoLeader NodeNotReady"),
    "all down": (dict.fromkeys(NODES, GONE), 16, "NoLeader NodeNotReady"),
    "no targets": (dict.fromkeys(NODES, UNDISCOVERED), 16, "NoTargets"),
    "no targets for a moment": (dict.fromkeys(NODES, UNDISCOVERED), 13, ""),
    "one voter of three lost": ({"n1": {"lastgood_raft_voters_reachable": "2+0xN"}}, 16, "QuorumAtRisk"),
    "one voter of five lost": (
        {"n1": {"lastgood_raft_voters": "5+0xN", "lastgood_raft_voters_reachable": "4+0xN"}},
        16,
        "",
    ),
    "old nodes halt beside a recovered cluster": ({"n1": {"lastgood_other_clusters": "0+0x9 1 0+0xN"}}, 12, ""),
    "a majority goes on beside a recovered node": ({"n1": {"lastgood_other_clusters": ON}}, 16, "TwoClusters"),
    "one node alone": ({"n1": {"lastgood_raft_voters": ON, "lastgood_raft_voters_reachable": ON}}, 16, ""),
    "slow disk": ({"n1": slow("lastgood_journal_fsync_seconds", 0.1)}, 16, "SyncsSlow"),
    "good disk": ({"n1": fast("lastgood_journal_fsync_seconds", 0.02)}, 16, ""),
    "hung disk": ({"n1": {"lastgood_disk_sync_running_seconds": "0+0x9 30+STEPxN"}}, 12, "SyncHung"),
    "one long sync": ({"n1": {"lastgood_disk_sync_running_seconds": "0+0x9 30 0+0xN"}}, 11, ""),
    "slow commits": ({"n1": slow("lastgood_commit_latency_seconds", 0.512)}, 16, "CommitsSlow"),
    "good commits": ({"n1": fast("lastgood_commit_latency_seconds", 0.064)}, 16, ""),
    "slow snapshots": ({"n1": slow("sync_snapshot_latency_seconds", 0.8)}, 16, "SnapshotsSlow"),
    "good snapshots": ({"n1": fast("sync_snapshot_latency_seconds", 0.1)}, 16, ""),
    "rollbacks fail": ({"n1": {"sync_rollback_success_rate": "0.5+0xN"}}, 16, "RollbacksFail"),
    "memory": ({"n1": {"lastgood_memory_private_bytes": "90+0xN"}}, 16, "MemoryHigh"),
    "disk full": ({"n3": {"lastgood_disk_free_ratio": "0.05+0xN"}}, 16, "DiskLow"),
    "too few changes": ({node: {CHANGES: "900+0xN"} for node in NODES}, 75, "ArchiveShort"),
    "too few seconds": ({node: {SECONDS: "900+0xN"} for node in NODES}, 16, "ArchiveShort"),
    "too few minutes": ({node: {MINUTES: "900+0xN"} for node in NODES}, 16, "ArchiveShort"),
    "a new node": ({"n3": dict.fromkeys(KEPT, "0+STEPxN")}, 16, ""),
    "upgraded from 0.5.0": ({node: {CHANGES: "0+STEPxN"} for node in NODES}, 30, ""),
    "stalled archive": ({"n3": {"lastgood_archive_stalled": "0+0x9 1+0xN"}}, 13, "ArchiveStalled"),
    "one failed period": ({"n3": {"lastgood_archive_stalled": "0+0x9 1 0+0xN"}}, 12, ""),
    "a gap in the archive": ({"n3": {"lastgood_archive_losses_total": "0+0x9 1+0xN"}}, 16, "HistoryLost"),
    "history is being copied": ({"n3": {INCOMPLETE: ON, RECEIVED: "0+9000000xN"}}, 30, ""),
    "history is requested in vain": ({"n3": {INCOMPLETE: ON, RECEIVED: "0+500xN"}}, 16, "HistoryIncomplete"),
    "history is checked after a restart": ({"n3": {INCOMPLETE: "0+0x13 1+0xN", RECEIVED: OFF}}, 16, ""),
    "no archive": ({node: dict.fromkeys([*KEPT, "lastgood_archive_bytes"], OFF) for node in NODES}, 75, ""),
    "no room on one disk": ({"n3": {"lastgood_disk_full": "0+0x9 1+0xN"}}, 12, "DiskFull"),
    "refused writes": ({"n1": {"lastgood_refused_full_total": "0+0x9 1+0xN"}}, 10, "WritesRefused"),
    "somebody tries tokens": ({"n2": {"lastgood_unauthorized_total": "0+50xN"}}, 16, "StrangersRefused"),
    "a script with an old token": ({"n2": {"lastgood_unauthorized_total": "0+6xN"}}, 16, ""),
    "clock an hour ahead": ({"n3": {"lastgood_clock_seconds": "3600+STEPxN"}}, 16, "ClockWrong"),
    "repaired page": ({"n3": {"lastgood_pages_found_rotten_total": "0+0x9 1+0xN"}}, 60, "DataRots"),
    "damaged file": ({"n3": {"lastgood_scrub_damages": ON}}, 16, "DataRots"),
    "states differ": ({"n3": {"lastgood_audits_diverged_total": "0+0x9 1+0xN"}}, 60, "StatesDiffer"),
    "nobody is right": ({"n3": {"lastgood_audits_undecided_total": "0+0x9 1+0xN"}}, 60, "StatesDiffer"),
    "certificate": ({"n3": {"lastgood_tls_certificate_expires_seconds": f"{86400}+0xN"}}, 16, "CertificateExpires"),
    "no certificate": ({"n3": {"lastgood_tls_certificate_expires_seconds": OFF}}, 16, ""),
}
# The same in steps of five minutes. The node that heard of the backup after two hours restarted five hours later.
BACKED_UP = {"n2": {"lastgood_backup_finished_seconds": "0+0x23 7200+0x59 0+0xN"}}
# All spaces are backed up every day, and those of one prefix every hour.
HOURLY = " ".join(f"{hour * 3600}+0x11" for hour in range(60))
ROOMS = 'lastgood_backup_finished_seconds{prefix="room-"}'
TWO = {"n1": {"lastgood_backup_finished_seconds": "0+0x11 3600+0x287 90000+0xN", ROOMS: HOURLY}}
ONCE = {"n1": {"lastgood_backup_finished_seconds": HOURLY, ROOMS: "7200+0xN"}}
SAVED, BACKUP = "lastgood_cluster_save_finished_seconds", "lastgood_backup_finished_seconds"
STOPPED = "0+0x11 3600+0x11 7200+0xN"
LONG_CASES = {
    "only cluster saves": ({"n1": {SAVED: HOURLY}}, 30 * 60, ""),
    "both kinds": ({"n1": {SAVED: HOURLY, BACKUP: HOURLY}}, 30 * 60, ""),
    "cluster saves stop": ({"n1": {SAVED: STOPPED}}, 29 * 60, "BackupTooOld"),
    "cluster saves stop, backups continue": ({"n1": {SAVED: STOPPED, BACKUP: HOURLY}}, 29 * 60, "BackupTooOld"),
    "backups stop and the node restarts, cluster saves continue": (
        {"n1": {SAVED: HOURLY}} | BACKED_UP,
        40 * 60,
        "BackupTooOld",
    ),
    "new cluster": ({}, 25 * 60, ""),
    "no backup": ({}, 27 * 60, "BackupTooOld"),
    "backup": (BACKED_UP, 27 * 60, ""),
    "two schedules": (TWO, 50 * 60, ""),
    "the daily one fails, the hourly one goes on": (TWO, 52 * 60, "BackupTooOld"),
    "one by hand is no schedule": (ONCE, 52 * 60, ""),
}


def series(changes: dict[str, dict[str, str]], samples: int, step: int) -> list[dict[str, str]]:
    found = []
    for node in NODES:
        leads = {"lastgood_raft_is_leader": ON if node == "n1" else OFF}
        for name, values in (HEALTHY | leads | changes.get(node, {})).items():
            bare, _, labels = name.rstrip("}").partition("{")
            labels = ",".join(filter(None, [labels, f'instance="{node}",job="lastgood-a"']))
            values = values.replace("N", str(samples)).replace("STEP", str(60 * step))
            found.append({"series": f"{bare}{{{labels}}}", "values": values})
    return found


def asked(name: str, step: int, changes: dict[str, dict[str, str]], minute: int, firing: str) -> dict[str, object]:
    """A test as promtool wants it."""
    alerts = [{"labels": f'{{alertname="Lastgood{alert}"}}', "value": 1} for alert in firing.split()]
    query = 'count by (alertname) (ALERTS{alertstate="firing"}) > bool 0'
    return {
        "name": name,
        "interval": f"{step}m",
        "input_series": series(changes, minute // step, step),
        "promql_expr_test": [{"expr": query, "eval_time": f"{minute}m", "exp_samples": alerts}],
    }


@pytest.mark.parametrize(
    ("cases", "step"),
    [pytest.param(CASES, 1, id="minutes"), pytest.param(LONG_CASES, 5, id="days", marks=pytest.mark.slow)],
)
def test_each_alert_fires_when_it_must_and_only_then(tmp_path: Path, cases: dict, step: int) -> None:
    if shutil.which("promtool") is None:
        pytest.skip("promtool is not installed: alerts are not tested")
    tests = [asked(name, step, *case) for name, case in cases.items()]
    path = tmp_path / "tests.yml"  # JSON is YAML
    path.write_text(json.dumps({"rule_files": [str(ALERTS)], "evaluation_interval": f"{step}m", "tests": tests}))
    done = subprocess.run(["promtool", "test", "rules", path], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def test_each_alert_has_a_case() -> None:
    fired = {f"Lastgood{alert}" for _, _, firing in (CASES | LONG_CASES).values() for alert in firing.split()}
    assert fired == {rule["alert"] for rule in RULES}


@pytest.mark.parametrize("rule", RULES, ids=lambda rule: rule["alert"])
def test_each_alert_has_a_severity_a_summary_and_a_link_to_the_manual(rule: dict) -> None:
    assert rule["labels"]["severity"] in ("warning", "critical")
    assert rule["annotations"]["summary"]
    (page, anchor) = re.search(r" (docs/\w+\.md)#([\w-]+)$", rule["annotations"]["description"]).groups()
    titles = re.findall(r"^#+ (.+)", (ROOT / page).read_text(), re.MULTILINE)
    assert anchor in [re.sub(r"[^\w -]", "", title).lower().replace(" ", "-") for title in titles]

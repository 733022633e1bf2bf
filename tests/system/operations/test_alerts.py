"""A real Prometheus evaluates the shipped alerts: each fault fires one, and restarts and upgrades fire none.

Time is compressed: a minute in the rules takes four seconds here, and an hour takes one second.
"""

import json
import os
import re
import shutil
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from urllib.parse import quote

import pytest

import lastgood
from lastgood_server.chaos.machines.shim import ShimPage, build_shim
from lastgood_server.node.log.levels import LEVEL, SERVING_LEVEL
from lastgood_server.tools import certs
from lastgood_server.tools.local import LocalCluster, free_ports
from lastgood_server.tools.probe import fetch_json
from tests.system.filling import take_all
from tests.system.forks import FROM_SCRATCH
from tests.waiting import PATIENT, until

ROOT = Path(__file__).parents[3]
SECONDS = {"m": 4, "h": 1, "d": 24}
# They are about time that requests take, and a machine that runs tests may be slow for everybody.
OF_TIME = {"LastgoodSnapshotsSlow", "LastgoodSyncsSlow", "LastgoodCommitsSlow"}
WAIT_S = 240
pytestmark = pytest.mark.cluster


def hurried(rules: str) -> str:
    """The same rules in less time."""
    rules = rules.replace(":30m]", ":1s]").replace("26 * 3600", "26")
    return re.sub(r"(?<=[\[ ])(\d+)([mhd])\b", lambda found: f"{int(found[1]) * SECONDS[found[2]]}s", rules)


class Watched:
    """Three nodes on disks and clocks of their own, and Prometheus beside them."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        library = build_shim(folder)
        self.pages = {f"n{at}": ShimPage(folder / f"n{at}.page") for at in (1, 2, 3)}
        self.old = set(self.pages)  # run as the release before

        def launch(
            node_id: str, command: Sequence[str], environ: Mapping[str, str]
        ) -> tuple[Sequence[str], Mapping[str, str]]:
            level = {"LASTGOOD_LEVEL_MAX": str(SERVING_LEVEL)} if node_id in self.old else {}
            return command, {**environ, **level, **self.pages[node_id].environment(library, "/nowhere")}

        self.cluster = LocalCluster.create(
            folder / "cluster", secure=True, settings=PATIENT, launch=launch, command=FROM_SCRATCH
        )
        self.trust = self.cluster.trust()
        self.mounted: list[str] = []
        for node in self.cluster.nodes:
            os.makedirs(node.data, exist_ok=True)
            subprocess.run(["mount", "-t", "tmpfs", "-o", "size=1g", "tmpfs", node.data], check=True)
            self.mounted.append(node.data)
        (port,) = free_ports(1)
        self.url = f"http://127.0.0.1:{port}"
        self.prometheus: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        self.cluster.start()
        self.cluster.wait_ready(timeout_s=90)
        (self.folder / "alerts.yml").write_text(hurried((ROOT / "deploy/prometheus/alerts.yml").read_text()))
        scrape = {
            "job_name": "lastgood",
            "scheme": "https",
            "tls_config": {"ca_file": self.trust.cafile},
            "authorization": {"credentials_file": self.trust.token_file},
            "static_configs": [{"targets": [node.http.removeprefix("https://") for node in self.cluster.nodes]}],
        }
        config = {
            "global": {"scrape_interval": "1s", "evaluation_interval": "1s"},
            "rule_files": ["alerts.yml"],
            "scrape_configs": [scrape],
        }
        (self.folder / "prometheus.yml").write_text(json.dumps(config))  # JSON is YAML
        command = ["prometheus", f"--config.file={self.folder}/prometheus.yml", "--log.level=error"]
        command += [f"--storage.tsdb.path={self.folder}/tsdb", f"--web.listen-address={self.url[7:]}"]
        self.prometheus = subprocess.Popen(command)

    def fired(self, matching: str = "") -> set[str]:
        """Alerts that have fired since the start, on those nodes."""
        query = f'count by (alertname) (last_over_time(ALERTS{{alertstate="firing"{matching}}}[1h]))'
        answer = until(
            lambda: fetch_json(self.url, f"/api/v1/query?query={quote(query)}"), "Prometheus does not answer"
        )
        assert answer[0] == 200, answer
        return {row["metric"]["alertname"] for row in answer[1]["data"]["result"]} - OF_TIME

    def on(self, node_id: str) -> str:
        return f',instance="{self.cluster.node(node_id).http.removeprefix("https://")}"'

    def back_up(self, target: Path) -> int:
        command = [sys.executable, "-m", "lastgood_server.tools.cli.main", "backup", "run", str(target), "--prefix", ""]
        command += ["--endpoints", ",".join(self.cluster.endpoints), "--cacert", str(self.trust.cafile)]
        return subprocess.run([*command, "--token-file", str(self.trust.token_file)], check=False).returncode

    def close(self) -> None:
        if self.prometheus is not None:
            self.prometheus.send_signal(signal.SIGTERM)
            self.prometheus.wait()
        self.cluster.stop()
        for folder in self.mounted:
            subprocess.run(["umount", folder], check=False)


@pytest.fixture
def watched(tmp_path: Path) -> Iterator[Watched]:
    lacking = [name for name in ("prometheus", "gcc") if shutil.which(name) is None]
    if os.geteuid() != 0 or lacking:
        pytest.skip(f"alerts are not tested in Prometheus: it needs root for small disks, {' and '.join(lacking)}")
    made = Watched(tmp_path)
    try:
        yield made
    finally:
        made.close()


@pytest.mark.slow
def test_alerts_fire_for_each_fault_but_not_during_normal_operation(watched: Watched, tmp_path: Path) -> None:
    cluster, trust = watched.cluster, watched.trust
    watched.start()
    stop, no_backup = threading.Event(), threading.Lock()
    repository = tmp_path / "backups"

    def back_up_on_schedule() -> None:
        while not stop.wait(5):
            with no_backup:
                watched.back_up(repository)

    with lastgood.sync.connect(cluster.endpoints, cafile=trust.cafile, token=trust.token) as store:
        room = store.space("room", create=True)
        assert watched.back_up(repository) == 0
        schedule = threading.Thread(target=back_up_on_schedule)
        schedule.start()
        try:
            for node_id in cluster.ids:  # the upgrade: each node restarts, and the last one raises the feature level
                store.safe_to_restart(node_id)
                cluster.stop([node_id])
                watched.old.discard(node_id)
                cluster.start([node_id])
                cluster.wait_ready(installed=True)
                for number in range(20):
                    room.write(number * 4096, bytes([number]) * 4096)
                room.snapshot()
            until(lambda: store.cluster().cluster_version == LEVEL, lambda: "the upgrade did not end", timeout_s=WAIT_S)
            assert watched.fired() == set()

            # First, or a backup that ends by the wrong clock would be an hour younger than it is.
            with no_backup:
                repository.rename(tmp_path / "away")
                repository.write_text("no folder")
            watched.pages["n1"].wall_clock(shift_s=3600)
            certs.renew(cluster.folder / "certs", ["n2"], days=7, now=certs.utc_now())
            take_all(cluster.node("n3").data)
            wanted = {("ClockWrong", "n1"), ("CertificateExpires", "n2"), ("DiskFull", "n3"), ("NodeNotReady", "n3")}
            until(
                lambda: all(f"Lastgood{alert}" in watched.fired(watched.on(node_id)) for alert, node_id in wanted),
                lambda: f"{watched.fired()}",
                timeout_s=WAIT_S,
            )
            assert "LastgoodWritesRefused" not in watched.fired(), "two nodes have room"
            until(lambda: "LastgoodBackupTooOld" in watched.fired(), lambda: f"{watched.fired()}", timeout_s=WAIT_S)

            take_all(cluster.node("n2").data)
            with pytest.raises(lastgood.StorageFull):
                while True:
                    with suppress(lastgood.UnknownOutcome):  # that was under way as the disk filled up
                        room.write(0, b"x")
            until(lambda: "LastgoodWritesRefused" in watched.fired(), lambda: f"{watched.fired()}", timeout_s=WAIT_S)
            assert "LastgoodNodeNotReady" not in watched.fired(watched.on("n1"))
            cluster.kill("n1")
            until(
                lambda: "LastgoodNodeNotReady" in watched.fired(watched.on("n1")),
                lambda: f"{watched.fired()}",
                timeout_s=WAIT_S,
            )
        finally:
            stop.set()
            schedule.join()

"""`lastgood demo` works with a user's file and survives killed nodes, and the commands that it suggests work."""

import json
import os
import random
import subprocess
import sys
import threading
import time
from pathlib import Path

import pytest

from lastgood_server.chaos.demo.story import SUGGESTED_COMMANDS
from lastgood_server.tools.local import LocalCluster
from tests.waiting import until

pytestmark = [pytest.mark.cluster, pytest.mark.slow]
DEMO = [sys.executable, "-m", "lastgood_server.tools.cli.main", "demo"]


@pytest.fixture
def scratch(tmp_path, monkeypatch):
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    yield tmp_path
    for folder in tmp_path.glob("lastgood-demo-*/cluster"):
        LocalCluster(folder).stop(grace_s=5)


def test_demo_accepts_any_input_file_ignores_settings_and_reports_its_checks_as_json(scratch):
    given = scratch / "save.bin"
    given.write_bytes(random.Random(1).randbytes(1_234_567))
    call = [*DEMO, "--input", str(given), "--json", "--keep"]
    # The demo would fail if its commands or its nodes inherited these settings.
    settings = {"LASTGOOD_CACERT": str(scratch / "missing.pem"), "LASTGOOD_TLS_CERT": str(scratch / "missing.pem")}
    done = subprocess.run(call, capture_output=True, text=True, timeout=400, check=False, env=os.environ | settings)
    assert done.returncode == 0, done.stdout + done.stderr
    document = json.loads(done.stdout)
    assert document["holds"] is True
    assert len([step for step in document["steps"] if "save.bin" in step["title"]]) == 1
    assert all(step["checks"] for step in document["steps"])
    assert all(check["holds"] for step in document["steps"] for check in step["checks"])
    # --keep: the cluster goes on without the demo's proxies.
    cluster = LocalCluster(Path(document["folder"]) / "cluster")
    assert cluster.running() == ["n1", "n2", "n3"]
    assert until(cluster.leader) in cluster.ids
    assert "".join(cluster.endpoints) == "".join(document["endpoints"])


def test_demo_loses_no_acknowledged_write_when_nodes_are_killed(scratch):
    """Nodes are killed and restarted one at a time, from the arrival of the first players until the rollback."""
    stop, killed = threading.Event(), []

    def killer(cluster):
        rng, took_s = random.Random(7), 0.0
        # As long without a fault as the last one took: on a slow machine, too, the demo must get somewhere.
        while not stop.wait(rng.uniform(0.1, 0.7) + took_s):
            began_s = time.monotonic()
            victim = rng.choice(cluster.ids)
            cluster.kill(victim)
            killed.append(victim)
            stop.wait(rng.uniform(0.0, 0.5))
            cluster.restart(victim)
            # The next one dies only when this one is back: the demo promises to survive a minority.
            cluster.wait_ready(timeout_s=300)
            took_s = time.monotonic() - began_s

    process = subprocess.Popen(
        DEMO, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, env={**os.environ, "PYTHONUNBUFFERED": "1"}
    )
    lines, thread = [], None
    with process:
        for line in process.stdout:
            lines.append(line)
            if line.startswith("2. "):
                cluster = LocalCluster(next(scratch.glob("lastgood-demo-*/cluster")))
                thread = threading.Thread(target=killer, args=(cluster,))
                thread.start()
            elif "$ lastgood rollback" in line:
                stop.set()
        stop.set()
        if thread is not None:
            thread.join()
            for node_id in cluster.ids:  # the demo has stopped them
                cluster.reap(node_id)
    assert process.returncode == 0, "".join(lines)
    assert killed, "nothing was killed, so nothing was shown"


def test_suggested_commands_work_verbatim(lastgood_cluster, tmp_path):
    (tmp_path / "lastgood").symlink_to(lastgood_cluster.folder)  # where `lastgood up` and `down` look for the cluster
    environ = {
        **os.environ,
        "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
        "XDG_STATE_HOME": str(tmp_path),
    }
    environ.pop("LASTGOOD_ENDPOINTS", None)
    done = subprocess.run(
        ["bash", "-e"], input=SUGGESTED_COMMANDS, env=environ, capture_output=True, text=True, timeout=300, check=False
    )
    lastgood_cluster.start()
    assert done.returncode == 0, done.stderr
    assert "\nann/gold: 20 → -5\n" in done.stdout
    assert done.stdout.rindex('"gold": 20') > done.stdout.index("left snapshot")

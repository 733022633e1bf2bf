"""`lastgood demo` works with a user's file and survives killed nodes, and the commands that it suggests work."""

import json
import os
import random
import re
import shutil
import subprocess
import sys
import threading
import time
import urllib.request
from pathlib import Path

import pytest

from lastgood_server.chaos.demo.next_steps import SUGGESTED_COMMANDS, make_default_cluster, print_next_steps
from lastgood_server.tools.local import LocalCluster
from lastgood_server.tools.localfiles import last_cluster_directory, record_last_cluster
from tests.waiting import until

pytestmark = [pytest.mark.cluster, pytest.mark.slow]
DEMO = [sys.executable, "-m", "lastgood_server.tools.cli.main", "demo"]
DOCS = Path(__file__).resolve().parents[3] / "docs"


@pytest.fixture
def scratch(tmp_path, monkeypatch):
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))  # --keep records its cluster there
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


def documented_lines(page, heading, language):
    """Returns the lines of the block in this language under a heading of the manual."""
    section = (DOCS / page).read_text(encoding="utf-8").partition(f"\n## {heading}\n")[2].partition("\n## ")[0]
    [block] = re.findall(rf"^```{language}\n(.*?)^```$", section, re.M | re.S)
    return block.splitlines()


def run_in_shell(command, directory):
    environ = {name: value for name, value in os.environ.items() if not name.startswith("LASTGOOD_")}
    environ |= {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}", "COLUMNS": "80", "no_proxy": "*"}
    done = subprocess.run(
        ["bash", "-ec", command], cwd=directory, env=environ, capture_output=True, text=True, timeout=400, check=False
    )
    assert done.returncode == 0, f"$ {command}\n{done.stdout}{done.stderr}"
    return done.stdout


def send_documented_request(url, line):
    """Sends a request such as `POST /v1/rollbacks {…}`. Raises HTTPError unless it succeeds."""
    method, path, *body = line.split(maxsplit=2)
    data = body[0].encode() if body else None
    request = urllib.request.Request(url + path, data, {"Content-Type": "application/json"}, method=method)
    urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=60).close()


@pytest.mark.skipif(shutil.which("curl") is None, reason="curl is not installed")
@pytest.mark.timeout(900)
def test_everyday_commands_and_requests_work_after_keep(scratch):
    output = run_in_shell("lastgood demo --keep", scratch)
    cluster = LocalCluster(next(scratch.glob("lastgood-demo-*/cluster")))
    assert [line for line in output.splitlines() if len(line) > 80 and str(scratch) not in line] == []
    assert not re.search(r"lastgood state | @\w", output), "the demo uses a spelling that the manual does not teach"
    assert re.search(r"gold +became negative +20 ", output)
    [curl] = re.findall(r"\$ (curl .*)", output)
    assert run_in_shell(curl, scratch) == "door=open"

    investigate, _, stop = re.findall(r"^  (lastgood .*)", output, re.M)
    assert re.search(r"gold +became negative +4 ", run_in_shell(investigate, scratch))
    commands = documented_lines("tutorial.md", "Explore a larger incident", "sh")
    shown = "".join(run_in_shell(command, scratch) for command in commands)
    assert "64 changes by 'game 2.4.0' in 12 of 12 spaces" in shown
    assert "gold: -1 → 17" in shown
    assert "gold rolled back in 4 spaces" in shown
    for line in documented_lines("http.md", "Common requests", "text"):
        send_documented_request(cluster.endpoints[0], line)
    run_in_shell(stop, scratch)
    assert cluster.running() == []


def test_kept_cluster_does_not_replace_a_running_default_cluster(lastgood_cluster, scratch):
    record_last_cluster(lastgood_cluster.folder)
    kept = LocalCluster.create(scratch / "kept")
    assert not make_default_cluster(kept)
    assert last_cluster_directory() == lastgood_cluster.folder

    lines = []
    print_next_steps(
        lines.append, kept, is_default_cluster=False, has_incident=True, ignored_variables=["LASTGOOD_ENDPOINTS"]
    )
    selecting_words = [line.split()[0] for line in lines if "LASTGOOD_ENDPOINTS" in line]
    assert selecting_words == ["unset", "export"]
    assert lines[-1] == f"  lastgood down --data {kept.folder}"


def test_kept_cluster_is_the_default_only_while_it_runs(started, scratch):
    own = LocalCluster.create(scratch / "stopped")
    record_last_cluster(own.folder)
    kept = started()
    assert make_default_cluster(kept)
    assert last_cluster_directory() == kept.folder
    kept.stop()
    assert last_cluster_directory() == own.folder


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
    assert done.stdout.rindex('"gold": 20') > done.stdout.index("undo it: ")

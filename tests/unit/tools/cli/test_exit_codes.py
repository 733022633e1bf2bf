"""Exit codes and clean output of real processes."""

import json
import os
import shlex
import signal
import socket
import subprocess
import sys
from functools import partial
from pathlib import Path

import pytest

from lastgood_server.tools.localfiles import ClusterFile, LocalNode, write_cluster
from tests.unit.sdk.fake_cluster import FakeCluster
from tests.unit.tools.cli.conftest import ROOT, Run
from tests.waiting import until


def test_success_exits_with_0_and_piped_output_is_plain(run: Run, process: Run) -> None:
    assert run("space", "create", "room").code == 0
    done = process("space", "list")
    assert done.code == 0
    assert "\x1b" not in done.text and done.err == ""
    assert run("write", "room", "--offset", 0, "-", input=b"\0\xff").code == 0
    assert process("read", "room").out == b"\0\xff"


def test_refused_request_exits_with_1(run: Run, process: Run) -> None:
    done = process("space", "show", "nothing")
    assert (done.code, done.out) == (1, b"")
    assert "not_found" in done.err
    done = run("space", "show", "nothing", "--json")
    assert (done.code, json.loads(done.out)["error"]["code"]) == (1, "not_found")


@pytest.mark.parametrize(
    "args",
    [
        ("nonsense",),
        ("write", "room", "-"),
        ("write", "room", "--offset", "-1", "-"),
        ("write", "room", "--offset", "1_0x", "-"),
        ("space", "create", "-bad"),
        ("space", "create", "a", "--page-size", "5000"),
        ("rollback", "room"),
        ("rollback", "room", "@a", "--lvc", "3"),
        ("rollback", "room", "25:61"),
        ("rollback", "room", "--where", "gold < 0", "--where", "level > 5"),
        ("rollback", "room", "@a", "--by", "ann", "--by", "bob"),
        ("rollback", "@a", "--names", "-", "--names", "-"),
        ("snapshot", "create"),
        ("update", "open", "room", "--label", "v2"),
        ("update", "open", "room", "--deadline-s", "5"),
        ("update", "open", "--label", "v2", "--deadline-s", "5"),
        ("update", "open", "room", "--prefix", "r", "--label", "v2", "--deadline-s", "5"),
        ("update", "open", "room", "--label", "v2", "--deadline-s", "0"),
        ("update", "confirm"),
        ("update", "confirm", "-bad"),
        ("update", "abort", "room", "not-a-number"),
        ("update", "abort", "room", "1", "2"),
        ("snapshot", "create", "room", "--label", "@a"),
        ("read", "room", "--snapshot", "@a", "--at-lvc", "1"),
        ("status", "--endpoints", "ftp://x"),
        ("import", "room", "/nowhere/to/be/found"),
    ],
)
def test_usage_error_exits_with_2(run: Run, args: tuple[str, ...]) -> None:
    done = run(*args)
    assert (done.code, done.out) == (2, b"")
    assert "Usage:" in done.err


def test_missing_endpoints_are_a_usage_error(process: Run) -> None:
    done = process("status", env={"LASTGOOD_ENDPOINTS": ""})
    assert done.code == 2
    assert "lastgood up" in done.err


def test_unreachable_cluster_exits_with_3(process: Run) -> None:
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        dead = f"127.0.0.1:{taken.getsockname()[1]}"  # bound, not listening: refuses
        done = process("status", "--endpoints", dead, "--timeout", "0.5", "--json")
    assert (done.code, done.json["error"]["code"]) == (3, "unavailable")


def test_error_explains_how_to_restart_a_stopped_local_cluster(run: Run, tmp_path: Path, refusing_port: int) -> None:
    address = f"127.0.0.1:{refusing_port}"
    state = tmp_path / "state" / "lastgood"
    state.mkdir(parents=True)
    (state / "last").write_text(f"{state}\n")
    rows = [LocalNode("n1", None, f"http://{address}", address, address, str(state / "n1" / "data"))]
    write_cluster(state, ClusterFile("c", rows))
    done = run("status", "--timeout", "0.5", env={"LASTGOOD_ENDPOINTS": ""})
    assert done.code == 3
    assert f"http://{address}: Connection refused" in done.err
    assert "`lastgood up --detach` starts them again" in done.err
    elsewhere = tmp_path / "else where"
    elsewhere.mkdir()
    write_cluster(elsewhere, ClusterFile("d", rows))
    (state / "last").write_text(f"{elsewhere}\n")
    done = run("status", "--timeout", "0.5", env={"LASTGOOD_ENDPOINTS": ""})
    assert f"`lastgood up --detach --data '{elsewhere}'` starts them again" in done.err
    named = run("status", "--timeout", "0.5", "--endpoints", address)
    assert named.code == 3 and "lastgood up" not in named.err


def test_os_error_shows_the_path_without_an_errno(run: Run, tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    done = run("up", "--detach", "--data", tmp_path / "file" / "cluster")
    assert (done.code, done.err) == (1, f"Error: {tmp_path}/file/cluster: Not a directory\n")


def test_unknown_outcome_exits_with_4(run: Run, process: Run, cluster: FakeCluster) -> None:
    assert run("space", "create", "room").code == 0
    cluster.drop_writes = True
    done = process("write", "room", "--offset", 0, "-", "--timeout", "1.5", "--json", input=b"x")
    assert (done.code, done.json["error"]["code"]) == (4, "unknown_outcome")


def start(url: str, *args: str) -> subprocess.Popen[bytes]:
    env = dict(os.environ, LASTGOOD_ENDPOINTS=url, PYTHONPATH=os.pathsep.join([str(ROOT / "src"), str(ROOT)]))
    command = [sys.executable, "-m", "lastgood_server.tools.cli.main", *args]
    # A shell's background jobs ignore SIGINT, and so would what they start.
    heeded = partial(signal.signal, signal.SIGINT, signal.SIG_DFL)
    return subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, env=env, preexec_fn=heeded)


def test_watch_exits_with_0_on_ctrl_c(url: str, cluster: FakeCluster) -> None:
    cluster.events = [{"seq": 1, "index": 1, "type": "t", "space": None, "at": None}]
    with start(url, "watch", "--after", "0", "--json") as process:
        assert process.stdout is not None and process.stderr is not None
        assert json.loads(process.stdout.readline())["seq"] == 1
        process.send_signal(signal.SIGINT)
        assert process.wait(60) == 0
        assert process.stderr.read() == b""


def test_ctrl_c_leaves_the_outcome_of_a_rollback_unknown(url: str, cluster: FakeCluster) -> None:
    cluster.mute = {0}
    with start(url, "rollback", "--prefix", "a", "--where", "gold < 0") as process:
        until(lambda: cluster.messages)
        process.send_signal(signal.SIGINT)
        assert b"lastgood history" in process.communicate(timeout=60)[1]
        assert process.returncode == 4


def test_read_into_a_closed_pipe_exits_quietly_and_deletes_its_snapshot(
    url: str, run: Run, cluster: FakeCluster
) -> None:
    run("space", "create", "room")
    run("write", "room", "--offset", "0", "-", input=bytes(3 << 20))
    with start(url, "read", "room") as process:
        assert process.stdout is not None and process.stderr is not None
        process.stdout.read(10)
        process.stdout.close()
        process.wait(60)
        assert process.stderr.read() == b""
    assert cluster.spaces["room"].snapshots == []  # the one that the read went through


def test_label_that_stdout_cannot_encode_is_escaped(run: Run, process: Run) -> None:
    run("space", "create", "room")
    label = "发布-é-😀"
    assert run("snapshot", "create", "room", "--label", label).code == 0
    latin = {"PYTHONIOENCODING": "latin-1"}
    shown = process("snapshot", "list", "room", env=latin)
    assert (shown.code, shown.err) == (0, "") and rb"\u53d1\u5e03-" in shown.out
    listed = process("snapshot", "list", "room", "--json", env=latin)
    assert (listed.code, listed.err, listed.json[0]["label"]) == (0, "", label)


@pytest.mark.parametrize(
    ("stdout", "code", "says"), [("/dev/full", 1, "Error: stdout: No space left on device\n"), ("&-", 0, "")]
)
def test_full_or_closed_stdout_causes_no_traceback(
    run: Run, url: str, tmp_path: Path, stdout: str, code: int, says: str
) -> None:
    run("space", "create", "room")
    command = f"{shlex.quote(sys.executable)} -m lastgood_server.tools.cli.main space list --endpoints {url} >{stdout}"
    environ = dict(os.environ, PYTHONPATH=os.pathsep.join([str(ROOT / "src"), str(ROOT)]))
    done = subprocess.run(["sh", "-c", command], capture_output=True, text=True, env=environ, timeout=60, cwd=tmp_path)
    assert (done.returncode, done.stderr) == (code, says)


@pytest.mark.parametrize("stderr", ["/dev/full", "&-"])
def test_full_or_closed_stderr_changes_no_outcome(run: Run, url: str, stderr: str) -> None:
    def status_of(words: str) -> int:
        command = f"{shlex.quote(sys.executable)} -m lastgood_server.tools.cli.main {words} --endpoints {url}"
        return subprocess.run(["sh", "-c", f"{command} 2>{stderr}"], stdout=subprocess.DEVNULL, timeout=60).returncode

    run("put", "session-1", "{}")
    assert status_of("delete --prefix session-") == 0
    assert status_of("get session-1") == run("get", "session-1").code != 0
    assert status_of("get --no-such-option") == 2

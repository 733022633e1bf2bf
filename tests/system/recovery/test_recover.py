"""After two of three nodes are permanently lost, the third is recovered as a new cluster."""

import shlex
import shutil
import signal
import subprocess
import sys
import time
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from itertools import count
from pathlib import Path

import pytest
from click.testing import CliRunner

import lastgood
import lastgood.sync
from lastgood_server.cluster.system import real_system
from lastgood_server.node.log.levels import LEVEL
from lastgood_server.node.tables.lineage import RECOVERY_COUNTER_JUMP
from lastgood_server.tools.cli.main import cli
from lastgood_server.tools.cli.nodes.recover_storage import inspect_survivor
from lastgood_server.tools.local import LocalClusterError
from tests import tars
from tests.compat.stored import level_directory
from tests.system.contract_client import get, get_json
from tests.system.recovering import recover, set_cluster
from tests.system.users import User
from tests.waiting import until

pytestmark = pytest.mark.cluster
PATIENCE_S = 60
RESET_TO_BEFORE = """
import json, sys
for case in map(json.loads, sys.stdin):
    print(json.dumps({"space": case["space"], "now": case["before"]}), flush=True)
"""
KILLED = """
import os, signal, sys
from lastgood_server.cluster import identity
from lastgood_server.cluster.system import real_system
from lastgood_server.tools.cli.nodes.recover_storage import recover_as_new_cluster
from lastgood_server.wal.journal import RaftJournal

left = int(sys.argv[2])
def counted(step):
    def taken(*given, **named):
        global left
        left -= 1
        if left < 0:
            os.kill(os.getpid(), signal.SIGKILL)
        return step(*given, **named)
    return taken

steps = [(identity, "rename_cluster"), *((RaftJournal, name) for name in ("set_term", "append", "sync_now"))]
for owner, name in steps:
    setattr(owner, name, counted(getattr(owner, name)))
recover_as_new_cluster(real_system(), sys.argv[1], "new")
"""


def connect(*endpoints: str) -> lastgood.sync.Store:
    return lastgood.sync.connect(endpoints, timeout_s=PATIENCE_S, unreachable_s=PATIENCE_S)


def test_surviving_node_becomes_a_new_cluster(started, tmp_path: Path) -> None:
    cluster = started(nodes=3)
    user = User(cluster, tmp_path)
    with connect(*cluster.endpoints) as store:
        room = store.space("room", create=True)
        room.write(0, b"good")
        room.snapshot(label="good")
        before = room.write(0, b"last")
        held = store.space("held", create=True)
        held.save("good")
        user.run("update", "open", "held", "--label", "v2", "--deadline", "10m")
        held.save("bad")
    leader = until(cluster.leader)
    left, other = (node for node in cluster.nodes if node.id != leader)
    assert "stop the node first" in user.run("recover", left.data, "--yes", code=1)
    until(lambda: get(f"{left.http}/v1/spaces/held/state?consistency=stale")[1] == b'"bad"')
    for node_id in cluster.ids:
        cluster.kill(node_id)

    user.run("recover", tmp_path, "--yes", code=2)  # no data directory
    owner = Path(left.data, "identity").read_bytes()
    survivor = inspect_survivor(real_system(), left.data)
    asked = user.run("recover", left.data, "--as", "new", code=1)
    assert f"its log up to term {survivor.last_term}, entry {survivor.last_index}." in asked
    assert "never received" in asked and Path(left.data, "identity").read_bytes() == owner
    recover(cluster, left.id, "new")
    user.run("recover", left.data, "--as", "new", "--yes", code=2)  # its own id: nobody would be refused

    for found in (b"last", b"good"):  # the second time from a checkpoint
        cluster.start([left.id])
        with connect(left.http) as store:
            room = store.space("room")
            assert room.read() == found
            after = room.write(0, b"more")
            assert min(after.lvc, after.epoch, after.log_seq) > RECOVERY_COUNTER_JUMP > before.lvc
            room.rollback("@good")
            assert room.read() == b"good"
            assert [one.id for one in store.cluster().nodes] == [left.id]
        cluster.stop()

    set_cluster(cluster, other.id, "new", left.id)
    cluster.start([other.id])
    with pytest.raises(LocalClusterError, match=r"status 1:.*belongs to node"):
        cluster.wait_ready(node_ids=[other.id])
    shutil.rmtree(other.data)
    cluster.start([left.id, other.id])
    with connect(left.http) as store:
        store.add_member(other.id, raft=other.raft, bulk=other.bulk, http=other.http)
        until(lambda: {one.id: one.role for one in store.cluster().nodes}.get(other.id) in ("follower", "leader"))
    assert user.json("update", "abort", "v2", "--endpoints", left.http)["state"] == "aborted"
    with connect(other.http) as store:
        assert store.space("room").read() == b"good" and store.space("held").load() == "good"


@pytest.mark.slow
def test_archive_stays_readable_across_a_recovery(started) -> None:
    cluster = started()
    with connect(*cluster.endpoints) as store:
        room = store.space("room", create=True)
        for text in (b"then", b"kept"):
            room.write(0, text)
            time.sleep(3)
        quiet = datetime.now(UTC) - timedelta(seconds=1)
    cluster.stop()
    recover(cluster, "n1", "new")
    cluster.start()
    with connect(*cluster.endpoints) as store:
        room = store.space("room")

        def read(at: datetime | str) -> bytes | None:
            with suppress(lastgood.OutsideWindow):  # the archive looks each second
                return room.read(at=at)

        assert until(lambda: read(quiet)) == b"kept"
        room.write(0, b"more")
        assert (until(lambda: read(quiet)), until(lambda: read("lvc:1"))) == (b"kept", b"then")


@pytest.mark.slow
@pytest.mark.slow
def test_versions_counts_and_repairs_reach_across_recoveries(started, tmp_path: Path) -> None:
    cluster = started()
    user = User(cluster, tmp_path)
    with connect(*cluster.endpoints) as store:
        rooms = {name: store.space(name, create=True) for name in ("idle", "damaged", "rolled-back")}
        for room in rooms.values():
            room.save({"gold": 1})
        time.sleep(0.05)
        since = datetime.now(UTC).isoformat(timespec="milliseconds")
        time.sleep(0.05)
        for name in ("damaged", "rolled-back"):
            rooms[name].save({"gold": -1})
        user.run("rollback", "rolled-back", "lvc:1")
        for snapshot in list(rooms["rolled-back"].snapshots()):  # leaves only the version as its trace
            user.run("snapshot", "delete", "rolled-back", snapshot.id)
        rooms["rolled-back"].load()
        rooms["rolled-back"].put({"gold": 5})
    for cluster_id in ("second", "third"):
        cluster.stop()
        recover(cluster, "n1", cluster_id)
        cluster.start()
        cluster.wait_ready()
    with connect(*cluster.endpoints) as store:
        room = store.space("damaged")
        room.load()
        newest_lvc = room.put({"gold": -2}).lvc
        versions = get_json(f"{cluster.endpoints[0]}/v1/spaces/damaged/versions")
        assert [version["lvc"] for version in versions] == [newest_lvc, 2, 1]
        assert "5 changes in 2 of 3 spaces" in user.run("changed", "--since", since)

        (tmp_path / "repair.py").write_text(RESET_TO_BEFORE)
        options = "--all", "--since", since, "--run", f"{shlex.quote(sys.executable)} repair.py"
        assert "rolled-back: it was rolled back since" in user.run("repair", "gold", *options, code=1)
        assert [store.space(name).load()["gold"] for name in rooms] == [1, 1, 5]


@pytest.mark.slow
def test_interrupted_recovery_can_be_rerun(tmp_path: Path) -> None:
    """Rerunning the command either completes the recovery or reports that it is already complete."""
    tars.unpack(level_directory(LEVEL) / "data.tar.xz", tmp_path)
    codes = []
    for steps in count():
        copy = shutil.copytree(tmp_path / "data" / "n1" / "data", tmp_path / f"copy-{steps}")
        status = subprocess.run([sys.executable, "-c", KILLED, copy, str(steps)], timeout=PATIENCE_S).returncode
        if status == 0:
            break
        assert status == -signal.SIGKILL
        again = CliRunner().invoke(cli, ["recover", str(copy), "--as", "new", "--yes"])
        assert ("start it" if again.exit_code == 0 else "its only member: start it with that ID") in again.output
        codes.append(again.exit_code)
        found = inspect_survivor(real_system(), str(copy))
        assert (found.cluster_id, found.members) == ("new", ("n1",))
    assert codes[:5] == [0] * 5, "it was not finished, and the same command was refused"

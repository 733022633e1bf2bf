"""`lastgood cluster save` on real nodes. Each save is checked by restoring it and reading its history."""

import dataclasses
import json
import os
import random
import shlex
import shutil
import signal
import socket
import sqlite3
import subprocess
import sys
import time
from contextlib import closing
from datetime import UTC, datetime
from pathlib import Path

import pytest

from lastgood_server.cluster.config import config_to_toml, load_config
from lastgood_server.cluster.storage.save_marker import read_marker
from lastgood_server.cluster.transfer.server import IDLE_TIMEOUT_MS
from lastgood_server.node.archive.sampling import DiskBudget
from lastgood_server.wal.disk import RealDisk
from tests.system.histories import Rooms
from tests.system.recovering import edit, set_cluster
from tests.system.saves import KILLED_AT, MIB, World, config_of, connect, restore, save, save_command
from tests.system.users import PATIENCE_S, User, make_leader
from tests.waiting import until

pytestmark = pytest.mark.cluster
REPAIR = """
import json, sys
for case in map(json.loads, sys.stdin):
    print(json.dumps(case | {"now": case["now"] | {"gold": case["before"]["gold"]}}), flush=True)
"""


def received_bytes(result: dict) -> int:
    return result["state_received_bytes"] + result["history_received_bytes"]


def now() -> str:
    time.sleep(0.05)
    moment = datetime.now(UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")
    time.sleep(0.05)
    return moment


def anchor_count(directory: Path) -> int:
    with closing(sqlite3.connect(directory / "archive.sqlite")) as samples:
        return samples.execute("SELECT count(*) FROM head WHERE anchor NOT NULL").fetchone()[0]


@pytest.mark.slow
def test_save_of_a_busy_tls_cluster_survives_faults_and_restores_the_past(started, tmp_path):
    cluster = started(nodes=3, secure=True)
    cluster.stop()
    cluster.start(chaos=True)
    cluster.wait_ready(timeout_s=PATIENCE_S)
    directory = tmp_path / "save"
    secrets = cluster.trust()
    user = User(cluster, tmp_path, LASTGOOD_TOKEN_FILE=secrets.token_file, LASTGOOD_CACERT=secrets.cafile)
    with connect(cluster, program="game 1") as store:
        rooms = Rooms(store)
        rooms.save(10, 20)
        rooms.spaces["room-5"].snapshot(label="good")
        labelled_state = rooms.saved["room-5"][-1]
        store.space("closed", create=True).save({"winner": "ann"})
        before_closing = now()
        store.space("closed").delete()
        store.kv.put("config/limit", "7")
        world = World(store, 12 * MIB)
        world.change(30)
    deployed = now()
    with connect(cluster, program="game 2") as store:
        for name, states in rooms.saved.items():
            states.append(states[-1] | {"gold": -1})
            store.space(name).put(states[-1])

    with connect(cluster, "n2", "n3") as store:
        counter = store.space("counter", create=True)
        acknowledged_lvcs = [0]

        def keep_writing_until(condition):
            def write_and_check():
                acknowledged_lvcs.append(counter.write(0, os.urandom(100)).lvc)
                return condition()

            until(write_and_check, timeout_s=180)

        def stored_page_bytes() -> int:
            rows = [row for row in user.json("transfers") if row["purpose"] == "save"]
            return sum(row["done_bytes"] for row in rows)

        throttled = User(cluster, tmp_path, LASTGOOD_TRANSFER_BYTES_PER_S_MAX="1MiB")
        with throttled.start(*save_command(cluster, directory)) as killed_save:
            keep_writing_until(lambda: stored_page_bytes() > 4 * MIB)
            killed_save.kill()
        assert "has not completed" in user.run("verify", directory, code=1)

        make_leader(store, "n1")  # so that its loss also changes the leader
        acknowledged_before_save = acknowledged_lvcs[-1]
        sent_bytes = stored_page_bytes()
        with throttled.start(*save_command(cluster, directory), "--json") as resumed_save:
            keep_writing_until(lambda: stored_page_bytes() > sent_bytes + MIB)
            # The save reaches n2 and n3 through the links of n1, so this cuts it off from all nodes.
            cluster.kill("n1")
            cluster.proxies.partition(["n1"], cluster.ids)
            assert any(line.startswith(b"waiting: ") for line in resumed_save.stderr)
            cluster.proxies.partition([], cluster.ids)
            keep_writing_until(lambda: resumed_save.poll() is not None)
            assert resumed_save.returncode == 0, resumed_save.stderr.read()
            assert json.loads(resumed_save.stdout.read())["state_received_bytes"] < 10 * MIB
    user.run("verify", directory)

    cluster.stop()
    cluster.rewire()
    restore(directory, cluster)
    with connect(cluster, "n1") as store:
        for node in cluster.nodes[1:]:
            set_cluster(cluster, node.id, "new", "n1")
            config_of(cluster, node.id).write_text("join = true\n" + config_of(cluster, node.id).read_text())
            store.add_member(node.id, raft=node.raft, bulk=node.bulk, http=node.http)
            cluster.start([node.id])
            until(lambda node_id=node.id: store.member(node_id).role == "voter")
    with connect(cluster) as store:
        assert store.space("counter").read(at=f"lvc:{acknowledged_before_save}")
        assert store.kv.get("config/limit").value == b"7"
        assert user.json("state", "show", f"closed@{before_closing}") == {"winner": "ann"}
        assert world.readable_versions(store) == world.versions.keys()
        (tmp_path / "repair.py").write_text(REPAIR)
        user.run(
            "repair",
            "gold",
            "--prefix",
            "room-",
            "--since",
            deployed,
            "--run",
            f"{shlex.quote(sys.executable)} repair.py",
        )
        assert [store.space(name).load() for name in rooms.saved] == [states[-2] for states in rooms.saved.values()]
        store.space("room-5").put({})
        user.run("rollback", "room-5", "@good")
        assert store.space("room-5").load() == labelled_state


@pytest.mark.slow
@pytest.mark.parametrize(("archive_bytes", "anchors"), [(256 * MIB, 1), (20 * MIB, 0)])
def test_repeated_saves_transfer_only_changes_and_keep_all_samples(started, tmp_path, archive_bytes, anchors):
    cluster = started(settings={"archive_bytes": archive_bytes})
    directory = tmp_path / "save"
    with connect(cluster) as store:
        world = World(store, 12 * MIB)
        world.change(1)  # Makes the first save fetch the run of the creation, which has 384 KiB of the state.
        assert received_bytes(save(cluster, directory)) > 12 * MIB
        for _ in range(3):
            for _ in range(3):
                world.change(10)  # 1% of the pages in total
            assert received_bytes(save(cluster, directory)) < 0.05 * 12 * MIB
        assert received_bytes(save(cluster, directory)) < 20_000
    assert anchor_count(directory) == anchors
    cluster.stop()
    restore(directory, cluster)
    with connect(cluster) as store:
        assert world.readable_versions(store) == world.versions.keys()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("step", "gold"),
    [
        ("node.checkpoint.checkpointer:Checkpointer.commit_install", 2),
        ("cluster.transfer.store:TransferStore.remove_file", 4),
        ("node.archive.run_copy.store", 4),
        ("node.archive.sample_copy.join_chains", 4),
    ],
)
def test_killed_repeat_can_be_restored_and_resumed(started, tmp_path, step, gold):
    cluster = started()
    directory = tmp_path / "save"
    with connect(cluster) as store:
        rooms = Rooms(store)
        rooms.save(1, 2)
        world = World(store, MIB)
        world.change(3)
        first_versions = set(world.versions)
        save(cluster, directory)
        rooms.save(3, 4)
        world.change(3)
        world.change(3)
    killed_save = subprocess.run([sys.executable, "-P", "-c", KILLED_AT, step, *save_command(cluster, directory)])
    assert killed_save.returncode == -9
    shutil.copytree(directory, tmp_path / "interrupted")
    save(cluster, directory)

    cluster.stop()
    restore(tmp_path / "interrupted", cluster)
    with connect(cluster) as store:
        assert store.space("room-5").load()["gold"] == gold
        assert store.space("room-5").load(at="lvc:1")["gold"] == 1
        assert world.readable_versions(store) >= first_versions
    cluster.stop()
    restore(directory, cluster)
    with connect(cluster) as store:
        assert [store.space("room-5").load(at=f"lvc:{lvc}")["gold"] for lvc in (1, 2, 3, 4)] == [1, 2, 3, 4]
        assert world.readable_versions(store) == world.versions.keys()


@pytest.mark.slow
def test_save_needs_a_quorum_and_the_certificate_of_a_current_member(started, tmp_path):
    cluster = started(nodes=3, secure=True)
    user = User(cluster, tmp_path)
    with connect(cluster, "n1", "n2") as store:
        Rooms(store).save(1, 2)
        cluster.stop(["n3"])
        assert save(cluster, tmp_path / "save", "n3")["spaces"] == 3
        store.remove_member("n3")
    assert "n3 is not a member" in user.run(*save_command(cluster, tmp_path / "refused", "n3"), code=1)
    cluster.stop(["n2"])
    assert "it has no quorum" in user.run(*save_command(cluster, tmp_path / "refused"), "--timeout", "1s", code=3)
    assert not (tmp_path / "refused").exists()


@pytest.mark.promise(of="history")
def test_repeated_save_has_the_newer_writes_and_refuses_another_cluster(started, tmp_path):
    cluster = started()
    directory = tmp_path / "save"
    with connect(cluster) as store:
        for gold in (1, 2):
            store.put("room", {"gold": gold})
            save(cluster, directory)
    other_cluster = started()
    assert "another cluster" in User(other_cluster, tmp_path).run(*save_command(other_cluster, directory), code=1)
    cluster.stop()
    restore(directory, cluster)
    with connect(cluster) as store:
        assert [store.get("room"), store.get("room", at="version:1")] == [{"gold": 2}, {"gold": 1}]


def test_save_uses_no_raft_port_and_cannot_be_started_or_overwritten(started, tmp_path):
    cluster = started()
    user = User(cluster, tmp_path)
    directory = tmp_path / "save"
    config = load_config(str(config_of(cluster)), {})
    with connect(cluster) as store:
        Rooms(store).save(1)
        store.space("room-1").delete()
    with socket.create_server(("127.0.0.1", 0)) as raft_port:
        raft_port.setblocking(False)
        peer = dataclasses.replace(config.advertised, raft=f"127.0.0.1:{raft_port.getsockname()[1]}")
        (tmp_path / "node.toml").write_text(config_to_toml(config, peers=[peer], data=str(directory)))
        result = user.json("cluster", "save", directory, "--config", "node.toml")
        assert (result["spaces"], result["deleted_spaces"]) == (2, 1)
        assert [row["peer"] for row in user.json("transfers")] == ["save"]
        with pytest.raises(BlockingIOError):
            raft_port.accept()
    assert directory.stat().st_mode & 0o777 == 0o700
    marker = read_marker(RealDisk(), str(directory))

    with user.start("node", "--config", "node.toml") as node:
        assert b"is a cluster save" in node.communicate(timeout=PATIENCE_S)[1]
    assert "is a cluster save" in user.run("recover", directory, "--yes", code=1)
    assert "another cluster" in user.run(*save_command(started(), directory), code=1)
    assert read_marker(RealDisk(), str(directory)) == marker
    assert "running node" in user.run(*save_command(cluster, Path(cluster.node("n1").data)), code=1)
    restore_options = "--data", tmp_path / "new", "--as", "new"
    assert "not a cluster save" in user.run("cluster", "restore", cluster.node("n1").data, *restore_options, code=1)
    assert "is not empty" in user.run(*save_command(cluster, tmp_path), code=1)

    user.run("verify", directory)
    (directory / "heap" / "pages-4096").unlink()
    assert user.run("verify", directory, code=1).count("DAMAGED") == 1
    (directory / "changes.sqlite").unlink()
    assert "changes.sqlite" in user.run("verify", directory, code=1)


@pytest.mark.slow
def test_save_gives_up_after_its_timeout_and_resumes_later(started, tmp_path):
    cluster = started()
    directory = tmp_path / "save"
    with connect(cluster) as store:
        World(store, 8 * MIB)
    throttled = User(cluster, tmp_path, LASTGOOD_TRANSFER_BYTES_PER_S_MAX="1MiB")
    with throttled.start(*save_command(cluster, directory), "--timeout", "3s") as interrupted_save:
        until(lambda: any(row["done_bytes"] > 4 * MIB for row in throttled.json("transfers")))
        cluster.kill("n1")
        _, errors = interrupted_save.communicate(timeout=PATIENCE_S)
    assert interrupted_save.returncode == 3
    assert b"no progress for 3 s: n1" in errors
    assert b"Traceback" not in errors
    cluster.start()
    cluster.wait_ready()
    assert save(cluster, directory)["state_received_bytes"] < 6 * MIB


@pytest.mark.slow
def test_save_follows_the_replacement_of_members_while_it_is_suspended(started, tmp_path):
    cluster = started(nodes=2)
    directory = tmp_path / "save"
    user = User(cluster, tmp_path, LASTGOOD_TRANSFER_BYTES_PER_S_MAX="1MiB")
    with connect(cluster) as store:
        world = World(store, 6 * MIB)
        world.change(3)
    with user.start(*save_command(cluster, directory), "--timeout", "30s", start_new_session=True) as running_save:
        until(lambda: any(row["done_bytes"] > MIB for row in user.json("transfers") if row["purpose"] == "save"))
        running_save.send_signal(signal.SIGSTOP)
        try:
            new_node = cluster.node(cluster.add_node())
            cluster.start([new_node.id])
            addresses = "--raft", new_node.raft, "--bulk", new_node.bulk, "--http", new_node.http
            user.run("members", "add", new_node.id, *addresses, "--wait", 120)
            with connect(cluster, "n1") as store:
                make_leader(store, "n1")
                store.remove_member("n2")
            cluster.stop(["n2"])
            time.sleep(IDLE_TIMEOUT_MS / 1000 + 2)  # The members close its connections.
        finally:
            running_save.send_signal(signal.SIGCONT)
        _, errors = running_save.communicate(timeout=3 * PATIENCE_S)
    assert running_save.returncode == 0, errors
    cluster.stop()
    restore(directory, cluster)
    with connect(cluster, "n1") as store:
        assert world.readable_versions(store) == world.versions.keys()


@pytest.mark.slow
@pytest.mark.parametrize("archive_bytes", [0, 4 * MIB])
def test_changes_that_only_the_undo_log_has_are_restored(started, tmp_path, archive_bytes):
    cluster = started(settings={"archive_bytes": archive_bytes})
    directory = tmp_path / "save"
    rng = random.Random(1)
    states = {}
    with connect(cluster) as store:
        for name, size in ("tiny", 100), ("room", 20_000), ("hall", 300_000):
            space = store.space(name, create=True)
            for _ in range(20):
                content = rng.randbytes(size)
                states[name, space.write(0, content).lvc] = content
    save(cluster, directory)
    cluster.stop()
    edit(cluster, "n1", lambda text: text.replace(f"archive_bytes = {archive_bytes}\n", ""))
    restore(directory, cluster)
    with connect(cluster) as store:
        assert all(store.space(name).read(at=f"lvc:{lvc}") == content for (name, lvc), content in states.items())


@pytest.mark.slow
def test_changes_before_a_rollback_or_truncation_are_restored(started, tmp_path):
    cluster = started()
    directory = tmp_path / "save"
    rng = random.Random(1)
    with connect(cluster) as store:
        rolled_back, truncated = (store.space(name, create=True) for name in ("rolled-back", "truncated"))
        for space in rolled_back, truncated:
            space.write(0, rng.randbytes(60_000))
            space.snapshot(label="good")
            space.write(0, rng.randbytes(60_000))
        rolled_back.rollback("@good")
        rolled_back.write(0, b"after the rollback")
        truncated.tx([], size=10)
        states = {
            (space.name, lvc): space.read(at=f"lvc:{lvc}")
            for space in (rolled_back, truncated)
            for lvc in range(1, space.info().lvc + 1)
        }
    assert save(cluster, directory)["lost_gaps"] == 0
    cluster.stop()
    restore(directory, cluster)
    with connect(cluster) as store:
        assert all(store.space(name).read(at=f"lvc:{lvc}") == content for (name, lvc), content in states.items())


@pytest.mark.slow
def test_full_disk_fails_the_save_and_the_next_run_has_all_history(started, tmp_path, monkeypatch):
    cluster = started()
    user = User(cluster, tmp_path)
    directory = tmp_path / "save"
    with connect(cluster) as store:
        world = World(store, 4 * MIB)
        world.change(500)
    with monkeypatch.context() as patch:
        patch.setattr(RealDisk, "free_bytes", lambda _disk, _path: MIB)
        assert "the disk is full" in user.run(*save_command(cluster, directory), code=1)
    with monkeypatch.context() as patch:
        patch.setattr("lastgood_server.cluster.archive.archivist.Archivist._disk_budget", _budget_of_a_full_disk)
        assert "disk is full" in user.run(*save_command(cluster, directory), code=1)
    save(cluster, directory)
    cluster.stop()
    restore(directory, cluster)
    with connect(cluster) as store:
        assert world.readable_versions(store) == world.versions.keys()


def _budget_of_a_full_disk(_archivist):
    """SQLite reports a full disk when a file exceeds its growth limit."""
    return DiskBudget(nbytes=1 << 30, free_bytes=1 << 30, growth_bytes_max=MIB)

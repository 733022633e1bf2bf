"""Cluster saves that a timer makes never destroy the last good one, and the cluster shows that they happen."""

import os
import re
import shutil
import subprocess
import sys
from datetime import datetime
from pathlib import Path

import pytest

from lastgood_server.cluster.saving import saver
from lastgood_server.cluster.saving.continuity import Continuity, compare_states
from lastgood_server.cluster.storage.save_marker import read_marker
from lastgood_server.wal.disk import RealDisk
from tests.system.saves import KILLED_AT, MIB, World, connect, restore, return_to_image, save, save_command
from tests.system.users import COMMAND, PATIENCE_S, User, make_leader, metric
from tests.waiting import until

pytestmark = [pytest.mark.cluster, pytest.mark.slow]
MANUAL = Path(__file__).parents[3] / "docs" / "kubernetes.md"
# The log clock of these nodes forgets an entry after 32 creations of spaces, as a real one does after days.
SHORT_LOG_CLOCK = """
from lastgood_server.node.tables import log_clock
log_clock.ROWS_MAX = 32
log_clock.ROWS_PER_CHUNK = 8
"""
STEPPED_CLOCK = """
import os, time
time.time_ns = lambda real=time.time_ns: real() + int(os.readlink({link!r})) * 10**9
"""
KUBECTL = """#!/bin/sh
shift 5
if [ "$1" = tar ]; then tar -C "$VOLUME" -cz save | head -c "$BYTES_MAX"; else lastgood $SAVE; fi
"""
needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="needs superuser privileges")


@pytest.fixture
def verdicts(monkeypatch) -> list[Continuity]:
    """The results of the comparisons that cluster saves have made in this process."""
    results: list[Continuity] = []

    def compare_and_record(saved, current):
        results.append(compare_states(saved, current))
        return results[-1]

    monkeypatch.setattr(saver, "compare_states", compare_and_record)
    return results


def contents_of(directory: Path) -> dict[str, bytes]:
    return {str(path.relative_to(directory)): path.read_bytes() for path in directory.rglob("*") if path.is_file()}


def take_image(cluster, image: Path) -> None:
    cluster.stop()
    shutil.copytree(cluster.node("n1").data, image)
    cluster.start()
    cluster.wait_ready(timeout_s=PATIENCE_S)


def evict_log_clock(store, prefix: str) -> None:
    for number in range(40):
        store.put(f"{prefix}-{number}", {})


def test_cluster_that_returned_to_an_older_disk_is_always_refused(started, tmp_path, python_with, verdicts):
    cluster = started(env=python_with(SHORT_LOG_CLOCK))
    user = User(cluster, tmp_path)
    directory = tmp_path / "save"
    with connect(cluster) as store:
        store.put("stock", {"lamps": 0})
        take_image(cluster, tmp_path / "image")
        for lamps in range(1, 9):
            store.put("stock", {"lamps": lamps})
    save(cluster, directory)
    take_image(cluster, tmp_path / "newest")
    saved_files = contents_of(directory)

    return_to_image(cluster, tmp_path / "image")
    assert "has lost writes" in user.run(*save_command(cluster, directory), code=1)
    with connect(cluster) as store:
        for lamps in range(100, 130):
            store.put("stock", {"lamps": lamps})
        assert "has lost writes" in user.run(*save_command(cluster, directory), code=1)
        evict_log_clock(store, "room")
        assert "has lost writes" in user.run(*save_command(cluster, directory), code=1)
    assert verdicts == [Continuity.BROKEN, Continuity.PLAUSIBLE]
    for name in ("cluster-save", "checkpoint/data.mdb", "changes.sqlite", "archive.sqlite"):
        assert (directory / name).read_bytes() == saved_files[name], name
    user.run("verify", directory)
    shutil.copytree(directory, tmp_path / "refused")

    return_to_image(cluster, tmp_path / "newest")
    save(cluster, directory)
    assert not (directory / "cluster-diverged").exists()
    for restored_directory in (tmp_path / "refused", directory):
        cluster.stop()
        restore(restored_directory, cluster)
        with connect(cluster) as store:
            assert [store.get("stock", at=f"version:{lvc}")["lamps"] for lvc in range(1, 10)] == [*range(9)]
            assert store.get("stock") == {"lamps": 8}


def test_diverged_cluster_at_exactly_the_saved_index_is_refused(started, tmp_path):
    cluster = started(settings={"audit_interval_ms": 0})
    user = User(cluster, tmp_path)
    take_image(cluster, tmp_path / "image")
    with connect(cluster) as store:
        for lamps in range(5):
            store.put("stock", {"lamps": lamps})
    saved_index = save(cluster, tmp_path / "save")["log_index"]
    assert save(cluster, tmp_path / "save")["log_index"] == saved_index
    return_to_image(cluster, tmp_path / "image")
    with connect(cluster) as store:
        while store.cluster().applied_index < saved_index:
            store.put("stock", {"lamps": os.urandom(4).hex()})
        assert store.cluster().applied_index == saved_index
        assert "has lost writes" in user.run(*save_command(cluster, tmp_path / "save"), code=1)


def test_cluster_is_accepted_after_ordinary_events(started, tmp_path, python_with, verdicts):
    clock_link = tmp_path / "offset"
    clock_link.symlink_to("0")
    env = python_with(SHORT_LOG_CLOCK + STEPPED_CLOCK.format(link=str(clock_link)))
    cluster = started(nodes=3, env=env, settings={"journal_bytes_max": 256 << 10})
    user = User(cluster, tmp_path)
    directory = tmp_path / "save"

    def write_and_save() -> Continuity:
        store.put("stock", {"lamps": len(verdicts)})
        save(cluster, directory)
        user.run("verify", directory)
        return verdicts.pop()

    with connect(cluster, "n1", "n2") as store:
        store.put("idle", {"gold": 1})
        store.kv.put("limit", "7")
        world = World(store, MIB)
        save(cluster, directory)
        for leader in ("n2", "n1"):
            make_leader(store, leader)
            assert write_and_save() is Continuity.PROVEN
        for node_id in cluster.ids:
            cluster.kill(node_id)
        cluster.start()
        cluster.wait_ready(timeout_s=PATIENCE_S)
        assert write_and_save() is Continuity.PROVEN
        for offset_s in (-3_600, 3_600, 0):
            (tmp_path / "next").symlink_to(str(offset_s))
            (tmp_path / "next").replace(clock_link)
            assert write_and_save() is Continuity.PROVEN

        make_leader(store, "n1")
        store.remove_member("n3")
        cluster.stop(["n3"])
        new_node = cluster.node(cluster.add_node())
        cluster.start([new_node.id])
        addresses = "--raft", new_node.raft, "--bulk", new_node.bulk, "--http", new_node.http
        user.run("members", "add", new_node.id, *addresses, "--wait", 120)
        assert write_and_save() is Continuity.PROVEN

        world.change(200)
        evict_log_clock(store, "room")
        assert write_and_save() is Continuity.PLAUSIBLE


def test_run_does_not_write_through_hard_links(started, tmp_path):
    cluster = started()
    directory = tmp_path / "save"
    with connect(cluster) as store:
        store.put("room", {"gold": 1})
        save(cluster, directory)
        shutil.copytree(directory, tmp_path / "linked", copy_function=os.link)
        linked_files = contents_of(tmp_path / "linked")
        store.put("room", {"gold": 2})
        save(cluster, directory)
    assert [name for name, content in contents_of(tmp_path / "linked").items() if content != linked_files[name]] == []
    assert all(path.stat().st_mode & 0o077 == 0 for path in directory.rglob("*"))
    cluster.stop()
    restore(directory, cluster)
    with connect(cluster) as store:
        assert [store.get("room"), store.get("room", at="version:1")] == [{"gold": 2}, {"gold": 1}]


def test_history_that_is_newer_than_the_state_is_reported_and_omitted(started, tmp_path):
    cluster = started()
    user = User(cluster, tmp_path)
    directory = tmp_path / "save"
    with connect(cluster) as store:
        store.put("room", {"gold": 1})
        world = World(store, MIB)
        world.change(3)
        saved_lvc = max(world.versions)
        save(cluster, directory)
        shutil.copytree(directory, tmp_path / "first")
        store.put("room", {"gold": 2})
        world.change(3)
        save(cluster, directory)

    for number, names in enumerate([{"changes.sqlite"}, {"archive.sqlite"}, {"changes.sqlite", "archive.sqlite"}]):
        mixture = shutil.copytree(tmp_path / "first", tmp_path / f"mixture-{number}")
        for name in names:
            shutil.copy(directory / name, mixture)
        (report,) = user.json("verify", mixture, code=1)["nodes"]
        assert {Path(damage["path"]).name for damage in report["damages"]} == names
        result = user.json("cluster", "restore", mixture, "--data", f"restored-{number}", "--as", "new")
        assert {warning.split()[0] for warning in result["warnings"] if "is newer than" in warning} == names
        cluster.stop()
        restore(mixture, cluster)
        with connect(cluster) as store:
            assert store.get("room") == {"gold": 1}
            assert store.space("world").read() == world.versions[saved_lvc]
            store.put("room", {"gold": 7})
            assert store.get("room", at="version:1") == {"gold": 1}


def test_journal_that_is_newer_than_the_state_is_reported(started, tmp_path):
    cluster = started()
    directory = tmp_path / "save"
    with connect(cluster) as store:
        save(cluster, directory)
        mixture = shutil.copytree(directory, tmp_path / "mixture", ignore=shutil.ignore_patterns("journal"))
        store.put("room", {"gold": 2})
        save(cluster, directory)
    shutil.copytree(directory / "journal", mixture / "journal")
    (report,) = User(cluster, tmp_path).json("verify", mixture, code=1)["nodes"]
    assert [Path(damage["path"]).name for damage in report["damages"]] == ["journal"]


def test_completed_cluster_save_is_shown_after_restarts_and_by_a_member_that_missed_it(started, tmp_path):
    cluster = started(nodes=3, secure=True)
    secrets = cluster.trust()
    user = User(cluster, tmp_path, LASTGOOD_TOKEN_FILE=secrets.token_file, LASTGOOD_CACERT=secrets.cafile)

    def finished_s(node_id: str) -> float:
        return metric(cluster.node(node_id).http, "cluster_save_finished_seconds", secrets)

    assert user.json("status")["last_cluster_save"] is None
    assert finished_s("n1") == 0
    cluster.stop(["n3"])
    assert save(cluster, tmp_path / "save")["recorded"]  # without a token
    completed_ms = read_marker(RealDisk(), str(tmp_path / "save")).completed_ms
    (report,) = user.json("verify", tmp_path / "save")["nodes"]
    assert round(datetime.fromisoformat(report["saved_at"]).timestamp() * 1000) == completed_ms
    assert "was completed at" in user.run("verify", tmp_path / "save")

    for node_id in ("n1", "n2"):
        cluster.kill(node_id)
    cluster.start()
    cluster.wait_ready(timeout_s=PATIENCE_S)
    with connect(cluster) as store:
        make_leader(store, "n3")
    until(lambda: all(finished_s(node_id) >= completed_ms / 1000 for node_id in cluster.ids))
    assert datetime.fromisoformat(user.json("status")["last_cluster_save"]).timestamp() >= completed_ms / 1000
    assert "The last cluster save was completed at" in user.run("status")


@needs_root
def test_interrupted_cluster_save_is_verified_and_restored_from_a_read_only_mount(started, tmp_path):
    cluster = started()
    directory = tmp_path / "save"
    with connect(cluster) as store:
        store.put("room", {"gold": 1})
        save(cluster, directory)
        store.put("room", {"gold": 2})
    step = "cluster.saving.history:HistoryCopy.close"
    subprocess.run([sys.executable, "-P", "-c", KILLED_AT, step, *save_command(cluster, directory)])
    assert (directory / "changes.sqlite-wal").stat().st_size > 0
    script = 'mount --bind -o ro save save && "$@" verify save && "$@" cluster restore save --data new --as new'
    subprocess.run(["unshare", "--mount", "sh", "-c", script, "sh", *COMMAND], cwd=tmp_path, check=True)


@needs_root
def test_root_of_a_volume_with_another_owner_gets_private_files(started, tmp_path):
    volume = tmp_path / "volume"
    (volume / "lost+found").mkdir(parents=True, mode=0o700)
    volume.chmod(0o777)
    for path in (volume / "lost+found", volume):
        os.chown(path, 4242, 4242)
    without_privileges = "setpriv", "--bounding-set=-fowner,-dac_override,-dac_read_search"
    cluster = started()
    for _ in range(2):
        subprocess.run([*without_privileges, *COMMAND, *save_command(cluster, volume)], check=True)
    assert volume.stat().st_mode & 0o777 == 0o777
    assert all(path.stat().st_mode & 0o077 == 0 for path in volume.rglob("*"))


def test_kubernetes_recipe_keeps_verified_generations_of_each_cluster(started, tmp_path):
    (recipe,) = [block for block in re.findall(r"```sh\n(.*?)```", MANUAL.read_text(), re.S) if "cluster save" in block]
    (tmp_path / "kubectl").write_text(KUBECTL)
    (tmp_path / "kubectl").chmod(0o755)

    def run_recipe(cluster, bytes_max: int = 1 << 30) -> int:
        environ = {
            "PATH": f"{tmp_path}:{Path(sys.executable).parent}:{os.environ['PATH']}",
            "VOLUME": str(cluster.folder),
            "SAVE": " ".join(save_command(cluster, cluster.folder / "save")),
            "BYTES_MAX": str(bytes_max),
        }
        return subprocess.run(["sh", "-c", recipe], cwd=tmp_path, env=os.environ | environ).returncode

    cluster = started()
    assert run_recipe(cluster) == 0
    (first_file,) = tmp_path.glob("saves/*/*")
    for day in range(10, 30):
        shutil.copy(first_file, first_file.with_name(f"200001{day}T000000Z.tar.gz"))
    files_before = contents_of(tmp_path / "saves")
    assert run_recipe(cluster, bytes_max=first_file.stat().st_size * 9 // 10) != 0
    assert contents_of(tmp_path / "saves") == files_before

    assert run_recipe(cluster) == 0
    generations = set(first_file.parent.iterdir())
    assert len(generations) == 14 and first_file in generations
    cluster.stop()
    assert run_recipe(started()) == 0
    assert len(set(tmp_path.glob("saves/*/*")) - generations) == 1
    assert set(first_file.parent.iterdir()) == generations

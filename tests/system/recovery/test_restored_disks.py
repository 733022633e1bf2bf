"""Nodes start from copies of their data directories, some of which were taken while the nodes ran."""

import random
import shutil
import sqlite3
from collections.abc import Iterable
from contextlib import closing
from pathlib import Path

import pytest

import lastgood
import lastgood.sync
from lastgood_server.node.archive.file import DAMAGED_DIRECTORY
from lastgood_server.node.archive.worker import CHANGES_FILE, SAMPLES_FILE
from lastgood_server.tools.local import LocalCluster
from tests.system.contract_client import Client
from tests.system.recovering import recover, set_cluster
from tests.system.users import User, listens, make_leader
from tests.waiting import until

pytestmark = pytest.mark.cluster
SETTINGS = {"undo_records_max": 2}  # older versions are then read from the archive
ARCHIVE_FILES = (CHANGES_FILE, SAMPLES_FILE)
SAMPLED_STATE_BYTES = 512 << 10
PATIENCE_S = 60


def connect(cluster: LocalCluster) -> lastgood.sync.Store:
    return lastgood.sync.connect(cluster.endpoints, timeout_s=PATIENCE_S, unreachable_s=PATIENCE_S)


def client_of(cluster: LocalCluster, node_id: str) -> Client:
    return Client({node_id: cluster.node(node_id).http})


def write_versions(cluster: LocalCluster, space: str, text: str) -> dict[int, bytes]:
    """Makes six changes, and returns the content of each version."""
    contents = [f"{text} {number}".encode().ljust(32) for number in range(6)]
    with connect(cluster) as store:
        handle = store.space(space, create=True)
        return {handle.write(0, content).lvc: content for content in contents}


def assert_versions(cluster: LocalCluster, node_id: str, space: str, versions: dict[int, bytes]) -> None:
    api = client_of(cluster, node_id)
    for lvc, content in versions.items():
        assert api.good("GET", f"/v1/spaces/{space}/data?at=version:{lvc}") == content


def stop_when_current(cluster: LocalCluster) -> None:
    """Stops the nodes once each has applied all writes. A node archives its changes when it stops."""
    for node_id in cluster.running():
        client_of(cluster, node_id).good("GET", "/v1/spaces")
    cluster.stop()


def start(cluster: LocalCluster, node_ids: list[str] | None = None) -> None:
    cluster.start(node_ids)
    cluster.wait_ready(node_ids=node_ids)


def copy_disks(cluster: LocalCluster) -> None:
    stop_when_current(cluster)
    for node in cluster.nodes:
        shutil.copytree(node.data, f"{node.data}.copy")
    start(cluster)


def restore_disk(cluster: LocalCluster, node_id: str, *, newer_files: Iterable[str] = ()) -> Path:
    """Puts a node's copy back. It gets the latest `newer_files`, as if these had been copied last."""
    directory = Path(cluster.node(node_id).data)
    copy = Path(f"{directory}.copy")
    for name in newer_files:
        shutil.copy(directory / name, copy)
    shutil.rmtree(directory)
    return copy.rename(directory)


def wait_for_disk_problem(cluster: LocalCluster, node_id: str) -> str:
    def failed_disk_checks() -> list[str]:
        checks = client_of(cluster, node_id).ask("GET", "/readyz").body
        return [check["detail"] for check in checks if check["name"] == "disk" and not check["ok"]]

    until(lambda: listens(int(cluster.node(node_id).http.rpartition(":")[2])))
    return until(failed_disk_checks)[0]


def files_set_aside(directory: Path) -> list[str]:
    return sorted(path.name.partition("-")[2] for path in (directory / DAMAGED_DIRECTORY).glob("*.sqlite"))


@pytest.mark.parametrize(
    ("nodes", "is_from_older_release"),
    [(1, False), pytest.param(1, True, marks=pytest.mark.slow), pytest.param(3, False, marks=pytest.mark.slow)],
)
def test_archive_with_lost_changes_is_set_aside(started, nodes: int, is_from_older_release: bool) -> None:
    cluster = started(nodes=nodes, settings=SETTINGS)
    user = User(cluster, cluster.folder)
    write_versions(cluster, "stock", "monday")
    copy_disks(cluster)
    write_versions(cluster, "stock", "lost")
    write_versions(cluster, "alice", "lost")
    stop_when_current(cluster)
    directories = [restore_disk(cluster, node_id, newer_files=ARCHIVE_FILES) for node_id in cluster.ids]
    if is_from_older_release:
        for name in ARCHIVE_FILES:
            with closing(sqlite3.connect(directories[0] / name)) as connection:
                connection.execute("DROP TABLE IF EXISTS newest_change")
    for earlier_ms in (1, 2):
        (directories[0] / DAMAGED_DIRECTORY).mkdir(exist_ok=True)
        (directories[0] / DAMAGED_DIRECTORY / f"{earlier_ms}-{CHANGES_FILE}").write_bytes(b"corrupt")
    assert "the journal ends" in user.run("verify", directories[0], code=1 if nodes == 1 else 0)

    start(cluster, cluster.ids[:2])
    stock_versions = write_versions(cluster, "stock", "tuesday")
    bob_versions = write_versions(cluster, "bob", "tuesday")  # has the uid that alice had
    start(cluster)  # A third node starts only after the lost log indexes have been used again.
    for node_id in cluster.ids:
        assert_versions(cluster, node_id, "stock", stock_versions)
        assert_versions(cluster, node_id, "bob", bob_versions)
    assert files_set_aside(directories[0]) == [SAMPLES_FILE, *[CHANGES_FILE] * 3]
    for directory in directories[1:]:
        assert files_set_aside(directory) == [SAMPLES_FILE, CHANGES_FILE]
    cluster.stop()
    assert "the journal ends" not in user.run("verify", cluster.folder)


@pytest.mark.slow
def test_node_starts_although_the_schema_of_its_archive_is_corrupt(started) -> None:
    cluster = started(nodes=1, settings=SETTINGS)
    write_versions(cluster, "stock", "monday")
    stop_when_current(cluster)
    with closing(sqlite3.connect(Path(cluster.node("n1").data) / CHANGES_FILE)) as connection:
        connection.execute("ALTER TABLE run ADD COLUMN stray")  # A flipped bit can turn a letter into a comma.
    start(cluster)
    with connect(cluster) as store:
        assert store.space("stock").read(0, 8) == b"monday 5"


@pytest.mark.slow
def test_lost_samples_are_detected_without_a_newer_changes_file(started) -> None:
    cluster = started(settings=SETTINGS)
    copy_disks(cluster)
    samples_log = Path(cluster.node("n1").data, f"{SAMPLES_FILE}-wal")
    with connect(cluster) as store:
        store.space("world", create=True).write(0, random.Random(1).randbytes(SAMPLED_STATE_BYTES))
    until(lambda: samples_log.exists() and samples_log.stat().st_size > SAMPLED_STATE_BYTES)
    stop_when_current(cluster)
    directory = restore_disk(cluster, "n1", newer_files=[SAMPLES_FILE])
    assert SAMPLES_FILE in User(cluster, cluster.folder).run("verify", directory, code=1)
    start(cluster)
    until(lambda: files_set_aside(directory) == [SAMPLES_FILE, CHANGES_FILE])


@pytest.mark.slow
def test_archive_stays_if_no_archived_change_is_lost(started) -> None:
    cluster = started(settings=SETTINGS)
    versions = write_versions(cluster, "stock", "monday")
    copy_disks(cluster)
    User(cluster, cluster.folder).run("kv", "put", "flag", "lost")
    stop_when_current(cluster)
    directory = restore_disk(cluster, "n1", newer_files=ARCHIVE_FILES)
    User(cluster, cluster.folder).run("verify", directory)
    start(cluster)
    assert_versions(cluster, "n1", "stock", versions)
    assert not files_set_aside(directory)


@pytest.mark.slow
def test_follower_keeps_an_archive_whose_changes_the_cluster_has(started) -> None:
    cluster = started(nodes=3, settings=SETTINGS)
    versions = write_versions(cluster, "stock", "monday")
    copy_disks(cluster)
    versions |= write_versions(cluster, "stock", "tuesday")
    stop_when_current(cluster)
    directory = restore_disk(cluster, "n3", newer_files=ARCHIVE_FILES)
    cluster.start(["n3"])
    until(lambda: "newer than the journal" in (cluster.folder / "n3" / "node.log").read_text())
    for node_id in ("n1", "n2"):  # Only n3 has the history now.
        Path(cluster.node(node_id).data, CHANGES_FILE).unlink()
    start(cluster)
    assert_versions(cluster, "n3", "stock", versions)
    assert not files_set_aside(directory)


@pytest.mark.slow
def test_node_with_the_lost_writes_keeps_its_archive_but_shares_none_of_it(started) -> None:
    cluster = started(nodes=3, settings=SETTINGS)
    versions = write_versions(cluster, "stock", "monday")
    copy_disks(cluster)
    newer_versions = write_versions(cluster, "stock", "lost")
    stop_when_current(cluster)
    for node_id in ("n2", "n3"):
        restore_disk(cluster, node_id)
    start(cluster, ["n2", "n3"])
    reused_lvc = min(write_versions(cluster, "stock", "tuesday"))
    cluster.start(["n1"])
    assert "A majority is lost" in wait_for_disk_problem(cluster, "n1")
    until(lambda: "A majority is lost" in (cluster.folder / "n1" / "node.log").read_text())
    cluster.stop(["n2", "n3"])
    for node_id in ("n2", "n3"):
        Path(cluster.node(node_id).data, CHANGES_FILE).unlink()
    start(cluster, ["n2", "n3"])
    response = client_of(cluster, "n2").ask("GET", f"/v1/spaces/stock/data?at=version:{reused_lvc}")
    assert response.status != 200 or response.body.startswith(b"tuesday")

    cluster.stop()
    recover(cluster, "n1", "games-2")
    start(cluster, ["n1"])
    assert_versions(cluster, "n1", "stock", versions | newer_versions)


@pytest.mark.slow
def test_node_with_an_older_disk_still_shares_its_history(started) -> None:
    cluster = started(nodes=3, settings=SETTINGS)
    versions = write_versions(cluster, "stock", "monday")
    copy_disks(cluster)
    with connect(cluster) as store:
        make_leader(store, "n1")
    write_versions(cluster, "other", "tuesday")
    until(
        lambda: all(node["lag_entries"] == 0 for node in client_of(cluster, "n1").good("GET", "/v1/cluster")["nodes"])
    )
    cluster.stop(["n3"])
    restore_disk(cluster, "n3")
    cluster.start(["n3"])
    assert "is an older one" in wait_for_disk_problem(cluster, "n3")
    cluster.stop(["n1", "n2"])
    for node_id in ("n1", "n2"):  # Only n3 has the history now.
        Path(cluster.node(node_id).data, CHANGES_FILE).unlink()
    start(cluster, ["n1", "n2"])
    until(
        lambda: client_of(cluster, "n1").ask("GET", f"/v1/spaces/stock/data?at=version:{min(versions)}").status == 200
    )
    assert_versions(cluster, "n1", "stock", versions)


@pytest.mark.slow
@pytest.mark.parametrize("is_archive_newer", [False, True])
def test_verify_and_recover_warn_before_the_archive_is_set_aside(started, is_archive_newer: bool) -> None:
    cluster = started(settings=SETTINGS)
    user = User(cluster, cluster.folder)
    write_versions(cluster, "stock", "monday")
    copy_disks(cluster)
    write_versions(cluster, "stock", "lost")
    stop_when_current(cluster)
    directory = restore_disk(cluster, "n1", newer_files=ARCHIVE_FILES if is_archive_newer else ())
    verify_output = user.run("verify", directory, code=int(is_archive_newer))
    assert ("Restoring all disks" in verify_output) == is_archive_newer
    recover_output = user.run("recover", directory, "--as", "games-2", "--yes")
    assert ("loses all archived history" in recover_output) == is_archive_newer
    set_cluster(cluster, "n1", "games-2")
    start(cluster)
    assert_versions(cluster, "n1", "stock", write_versions(cluster, "stock", "tuesday"))
    assert bool(files_set_aside(directory)) == is_archive_newer


@pytest.mark.slow
def test_majority_with_older_disks_is_told_how_to_recover(started) -> None:
    cluster = started(nodes=3, settings=SETTINGS)
    copy_disks(cluster)
    with connect(cluster) as store:
        make_leader(store, "n1")
    versions = write_versions(cluster, "stock", "monday")
    until(
        lambda: all(node["lag_entries"] == 0 for node in client_of(cluster, "n1").good("GET", "/v1/cluster")["nodes"])
    )
    cluster.stop(["n2", "n3"])
    for node_id in ("n2", "n3"):
        restore_disk(cluster, node_id)
        cluster.start([node_id])
        advice = wait_for_disk_problem(cluster, node_id)
        assert "A majority is lost" in advice and "the newest log as the survivor" in advice
    cluster.stop()
    recover(cluster, "n1", "games-2")
    start(cluster, ["n1"])
    assert_versions(cluster, "n1", "stock", versions)


@pytest.mark.slow
def test_save_of_a_client_from_before_the_restore_is_refused(started) -> None:
    """Follows "Restoring all disks" in docs/recovery.md."""
    cluster = started(nodes=3, settings=SETTINGS)
    user = User(cluster, cluster.folder)
    with connect(cluster) as old_store:
        cart = old_store.space("cart", create=True)
        cart.save({"items": ["monday"]})
        copy_disks(cluster)
        cart.save({"items": ["lost", "x" * 2000]})
        stop_when_current(cluster)

        for node_id in cluster.ids:
            user.run("verify", restore_disk(cluster, node_id, newer_files=ARCHIVE_FILES))
        recover(cluster, "n1", "games-2")
        start(cluster, ["n1"])
        for node_id in ("n2", "n3"):
            node = cluster.node(node_id)
            shutil.rmtree(node.data)
            set_cluster(cluster, node_id, "games-2", "n1")
            cluster.start([node_id])
            user.run("members", "add", node_id, "--raft", node.raft, "--bulk", node.bulk, "--http", node.http)
            until(lambda: all(member.role != "learner" for member in old_store.cluster().nodes))

        # Without `recover`, this save would get the number of the version that the old client holds.
        client_of(cluster, "n1").good("PUT", "/v1/spaces/cart/state", {"items": ["tuesday"]})
        with pytest.raises(lastgood.StaleEpoch):
            cart.save({"items": ["lost", "x" * 1999 + "y"]})
        assert cart.load() == {"items": ["tuesday"]}
        cart.put({"items": ["wednesday"]})
    assert files_set_aside(Path(cluster.node("n1").data)) == [SAMPLES_FILE, CHANGES_FILE]


@pytest.mark.slow
def test_client_must_restart_if_the_copy_predates_an_earlier_recovery(started) -> None:
    cluster = started()
    copy_disks(cluster)
    cluster.stop()
    recover(cluster, "n1", "games-2")
    start(cluster)
    with connect(cluster) as old_store:
        cart = old_store.space("cart", create=True)
        cart.save({"items": ["lost"]})
        cluster.stop()
        restore_disk(cluster, "n1")
        recover(cluster, "n1", "games-3")
        start(cluster)
        with pytest.raises(lastgood.WrongCluster):
            cart.save({"items": ["lost", "more"]})
    assert_versions(cluster, "n1", "stock", write_versions(cluster, "stock", "tuesday"))

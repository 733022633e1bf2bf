"""A sync that does not return is named by the readiness checks, `lastgood status`, the log, errors and a metric."""

import json
import shutil
from contextlib import ExitStack, suppress

import pytest

from lastgood_server.chaos.machines.shim import ShimPage, build_shim
from lastgood_server.tools.local import LocalCluster
from lastgood_server.tools.probe import check_details, ready, ready_checks
from tests.system.contract_client import get, get_json, send
from tests.system.forks import FROM_SCRATCH
from tests.system.users import User, metric
from tests.waiting import PATIENT, until

pytestmark = [pytest.mark.cluster, pytest.mark.slow]
SETTINGS = PATIENT | {"checkpoint_interval_ms": 500}
FOREVER_S = 3600


@pytest.fixture
def start_cluster(tmp_path):
    """`start_cluster(prefix)` returns a cluster, and a function that makes a node's syncs of such paths hang."""
    if shutil.which("gcc") is None:
        pytest.skip("hung syncs are not tested: that needs gcc")
    library = build_shim(tmp_path)
    pages = {node_id: ShimPage(tmp_path / f"{node_id}.page") for node_id in ("n1", "n2", "n3")}

    def start(prefix):
        def launch(node_id, command, environ):
            return command, {**environ, **pages[node_id].environment(library, f"{cluster.node(node_id).data}/{prefix}")}

        cluster = LocalCluster.create(tmp_path / "cluster", settings=SETTINGS, launch=launch, command=FROM_SCRATCH)
        cleanup.enter_context(cluster.up())
        for node_id in cluster.ids:
            cleanup.callback(cluster.kill, node_id)  # a clean shutdown would wait for the sync
        for node in cluster.nodes:  # the first write creates the heap, and syncs its directory on the event loop
            save(node, 0)
            get_json(f"{node.http}/v1/spaces/arena/state")
        return cluster, lambda node: pages[node.id].slow_syncs(FOREVER_S)

    with ExitStack() as cleanup:
        yield start


def save(node, turn):
    get_json(f"{node.http}/v1/spaces/arena/state?create=true", {"turn": turn}, "PUT")


def leader_and_followers(cluster):
    leader_id = until(cluster.leader, "no leader was elected")
    return cluster.node(leader_id), [node for node in cluster.nodes if node.id != leader_id]


def assert_is_reported(cluster, node, path, tmp_path):
    description = f"a sync of {path}"
    until(lambda: description in check_details(node.http).get("sync", ""), "/readyz does not name the sync")
    assert metric(node.http, "disk_sync_running_seconds") >= 5
    log_lines = (cluster.folder / node.id / "node.log").read_text().splitlines()
    assert any('"event":"disk.sync_hung"' in line and path in line for line in log_lines)
    until(lambda: description in User(cluster, tmp_path).invoke("status").output, "status does not name the sync")


def test_former_leader_with_a_hung_journal_is_not_ready_and_names_the_sync_in_errors(start_cluster, tmp_path):
    cluster, hang = start_cluster("journal")
    leader, (follower, _) = leader_and_followers(cluster)
    hang(leader)
    get(f"{leader.http}/v1/spaces/arena/state", {"turn": 1}, "PUT")
    assert_is_reported(cluster, leader, f"{leader.data}/journal", tmp_path)
    assert ready_checks(leader.http)["sync"] is False
    until(lambda: cluster.leader() not in (None, leader.id), "no other node took over")
    save(follower, 2)
    status, body = get(f"{leader.http}/v1/spaces/arena/state")
    assert status == 503
    assert f"on {leader.id}, a sync of {leader.data}/journal has been running" in json.loads(body)["detail"]


def test_follower_with_a_hung_journal_is_not_ready(start_cluster, tmp_path):
    cluster, hang = start_cluster("journal")
    leader, (follower, _) = leader_and_followers(cluster)
    hang(follower)
    save(leader, 1)
    assert_is_reported(cluster, follower, f"{follower.data}/journal", tmp_path)
    assert ready_checks(follower.http)["sync"] is False
    assert "sync" not in check_details(leader.http)


def test_status_names_a_hung_journal_that_prevents_an_election(start_cluster, tmp_path):
    cluster, hang = start_cluster("journal")
    leader, (follower, healthy) = leader_and_followers(cluster)
    hang(follower)
    cluster.kill(leader.id)
    user = User(cluster, tmp_path, LASTGOOD_ENDPOINTS=healthy.http)
    description = f"{follower.id}: a sync of {follower.data}/journal"
    until(lambda: description in user.invoke("status").output, "status does not name the sync")


def test_write_errors_name_the_sync_if_all_journals_hang(start_cluster):
    cluster, hang = start_cluster("journal")
    leader, _ = leader_and_followers(cluster)
    for node in cluster.nodes:
        hang(node)

    def is_named_by_an_error():
        with suppress(TimeoutError):  # a write that has been proposed waits for the sync
            reply = send("PUT", f"{leader.http}/v1/spaces/arena/data?offset=0", b"x", None, timeout_s=15)
            return f"a sync of {leader.data}/journal" in reply.body.get("detail", "")

    until(is_named_by_an_error, "no error names the sync")


@pytest.mark.parametrize("prefix", ["heap", "undo", "checkpoint"])
def test_hung_sync_of_another_file_is_reported_while_the_node_stays_in_service(start_cluster, tmp_path, prefix):
    cluster, hang = start_cluster(prefix)
    leader, (follower, _) = leader_and_followers(cluster)
    hang(follower)
    save(leader, 1)
    assert_is_reported(cluster, follower, f"{follower.data}/{prefix}", tmp_path)
    assert ready(ready_checks(follower.http))
    save(follower, 2)

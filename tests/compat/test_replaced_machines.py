"""The old machine of a replaced member never takes the place of the new one, whichever release it runs."""

import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

import pytest

from lastgood_server.cluster.config import Peer, load_config
from lastgood_server.cluster.consensus.network import SECONDARY_REDIAL_DELAY_S
from lastgood_server.node.log.levels import LEVEL
from lastgood_server.tools.local import LocalCluster
from lastgood_server.tools.local_config import write_config
from tests.compat.releases import LAST, LEVELS, environ_of, lead, today
from tests.compat.releases import change as change_release
from tests.system.replication.member_requests import addresses, at, change, checks, patiently
from tests.waiting import PATIENT, until

pytestmark = pytest.mark.cluster
MEMBERS = "/v1/cluster/members"


@contextmanager
def new_machine(cluster: LocalCluster) -> Iterator[LocalCluster]:
    """Yields a stopped, empty n2 with addresses of its own. It knows no other member."""
    machine = LocalCluster.create(cluster.folder.with_name("new-machine"), nodes=2, settings=PATIENT)
    node = machine.node("n2")
    config = load_config(str(machine.folder / "n2" / "node.toml"), {})
    own_peer = Peer("n2", node.raft, node.bulk, node.http)
    write_config(machine.folder, replace(config, cluster_id=cluster.cluster_id, join=True, peers=(own_peer,)))
    try:
        yield machine
    finally:
        machine.stop()


def log_of(cluster: LocalCluster, node_id: str) -> str:
    return (cluster.folder / node_id / "node.log").read_text()


def remove_n2(cluster: LocalCluster) -> None:
    lead(cluster, "n1")
    change(at(cluster, "n1"), "DELETE", f"{MEMBERS}/n2")


def wait_until_n2_votes(cluster: LocalCluster) -> str:
    """Returns the incarnation of n2."""
    until(lambda: patiently(at(cluster, "n1"), "GET", f"{MEMBERS}/n2").body["role"] == "voter")
    return patiently(at(cluster, "n1"), "GET", f"{MEMBERS}/n2").body["incarnation"]


def replace_n2(cluster: LocalCluster, machine: LocalCluster) -> str:
    """Returns the incarnation of the old n2."""
    old_incarnation = wait_until_n2_votes(cluster)
    machine.start(["n2"])
    remove_n2(cluster)
    cluster.kill("n2")
    change(at(cluster, "n1"), "POST", MEMBERS, addresses(machine, "n2"))
    wait_until_n2_votes(cluster)
    return old_incarnation


def count_connections(cluster: LocalCluster, incarnation: str) -> int:
    """Counts the connections that n1 has accepted from a data directory."""
    return sum("raft.connected" in line and incarnation in line for line in log_of(cluster, "n1").splitlines())


def assert_new_n2_serves(cluster: LocalCluster, machine: LocalCluster) -> None:
    assert patiently(at(machine, "n2"), "PUT", "/v1/spaces/room/state?create=true", {"gold": 1}).status in (200, 201)
    until(lambda: at(cluster, "n1").ask("GET", f"{MEMBERS}/n3/safe-to-restart").status == 200)


@pytest.mark.slow
def test_removed_node_that_still_runs_does_not_take_the_place_of_the_named_machine(tmp_path: Path) -> None:
    with LocalCluster.create(tmp_path / "c", settings=PATIENT).up() as cluster, new_machine(cluster) as machine:
        api = at(cluster, "n1")
        old_incarnation = wait_until_n2_votes(cluster)
        remove_n2(cluster)
        change(api, "POST", MEMBERS, addresses(machine, "n2"))
        until(lambda: "a data directory that is no longer that of n2" in log_of(cluster, "n1"))
        machine.start(["n2"])
        assert wait_until_n2_votes(cluster) != old_incarnation
        until(lambda: "has been replaced" in log_of(cluster, "n2"))
        assert "members remove" not in log_of(cluster, "n2")
        assert_new_n2_serves(cluster, machine)

        remove_n2(cluster)
        change(api, "POST", MEMBERS, addresses(cluster, "n2"))
        assert wait_until_n2_votes(cluster) == old_incarnation, "it joins once the command names its addresses"


@pytest.mark.slow
def test_old_machine_with_an_older_release_is_ignored(tmp_path: Path) -> None:
    created = LocalCluster.create(tmp_path / "c", settings=PATIENT, env=environ_of(LAST))
    with created.up() as old, today(old) as new, new_machine(old) as machine:
        change_release(new, "n1")
        old_incarnation = replace_n2(old, machine)
        old.stop(["n3"])  # it prevents a higher feature level, and its release accepts any n2
        connections = count_connections(old, old_incarnation)
        old.start(["n2"])
        until(lambda: checks(old, "n2").get("disk"))
        assert count_connections(old, old_incarnation) == connections

        old.stop(["n2"])
        change_release(new, "n3")
        assert_new_n2_serves(old, machine)
        if LEVELS[LAST] < LEVEL:
            until(lambda: all(f'"feature_level":{LEVEL}' in log_of(old, node_id) for node_id in ("n1", "n3")))
            old.start(["n2"])
            until(lambda: old.pid_of("n2") is None, "the old release does not exit")
            assert count_connections(old, old_incarnation) == connections


@pytest.mark.slow
def test_replaced_machine_stops_dialling_members_with_an_older_release(tmp_path: Path) -> None:
    created = LocalCluster.create(tmp_path / "c", settings=PATIENT, env=environ_of(LAST))
    with created.up() as old, today(old) as new, new_machine(old) as machine:
        old_incarnation = replace_n2(old, machine)
        new.start(["n2"])
        until(lambda: "has been replaced" in checks(old, "n2").get("disk", {}).get("detail", ""))

        def has_stopped_dialling() -> bool:
            connections = count_connections(old, old_incarnation)
            time.sleep(4 * SECONDARY_REDIAL_DELAY_S)
            return count_connections(old, old_incarnation) == connections

        until(has_stopped_dialling)
        assert_new_n2_serves(old, machine)


@pytest.mark.slow
def test_member_that_missed_the_replacement_accepts_the_new_machine(tmp_path: Path) -> None:
    with (
        LocalCluster.create(tmp_path / "c", nodes=4, settings=PATIENT).up() as cluster,
        new_machine(cluster) as machine,
    ):
        lead(cluster, "n1")
        cluster.stop(["n4"])
        replace_n2(cluster, machine)
        lead(machine, "n2")
        cluster.stop(["n1"])  # a quorum now needs both the new n2 and n4
        cluster.start(["n2", "n4"])
        until(lambda: "has been replaced" in log_of(cluster, "n2"))
        cluster.wait_ready(timeout_s=60, node_ids=["n4"])
        assert patiently(at(cluster, "n4"), "PUT", "/v1/spaces/room", {}).status in (200, 201)

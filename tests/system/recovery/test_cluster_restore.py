"""A cluster save is restored as the successor of its cluster, and as an independent copy."""

import select
import shutil
import socket
import time
from contextlib import ExitStack, closing
from datetime import UTC, datetime
from http.client import HTTPConnection
from pathlib import Path

import pytest

import lastgood
import lastgood.sync
from lastgood.api.operation import CLUSTER
from lastgood_server.cluster.config import split_address
from tests.system.recovering import edit, restore, save, set_cluster
from tests.system.users import PATIENCE_S, User
from tests.waiting import until

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


def connect(*endpoints: str) -> lastgood.sync.Store:
    return lastgood.sync.connect(endpoints, timeout_s=PATIENCE_S, unreachable_s=PATIENCE_S)


def request(url: str, method: str, state: bytes | None = None, **headers: str) -> tuple[int, str]:
    """Returns the status and the ETag of a request for the state of the space `room`."""
    with closing(HTTPConnection(url.removeprefix("http://"), timeout=PATIENCE_S)) as connection:
        connection.request(method, "/v1/spaces/room/state", state, {"Content-Type": "application/json", **headers})
        response = connection.getresponse()
        return response.status, response.headers["ETag"]


def test_copy_is_independent_and_successor_takes_over(started, tmp_path: Path) -> None:
    production = started(nodes=2)
    first, second = production.nodes
    with connect(*production.endpoints) as store:
        room = store.space("room", create=True)
        room.save("good")
        room.snapshot(label="good")
        room.save("earlier")
        time.sleep(0.05)
        moment = datetime.now(UTC)
        time.sleep(0.05)
        room.save("saved")
        store.update_member("n1", raft=first.raft, bulk=first.bulk, http=first.http)  # The log now has its addresses.
        identity = store.cluster().identity
    save(production, tmp_path / "save")
    _, saved_etag = request(first.http, "GET")
    _, production_etag = request(first.http, "PUT", b'"after the save"')

    def check_history_and_etags(url: str, *foreign_etags: str) -> str:
        with connect(url) as store:
            assert [store.space("room").load(at=at) for at in (None, moment, "@good")] == ["saved", "earlier", "good"]
        status, etag = request(url, "PUT", b'"after the restore"')
        assert status == 200
        for foreign_etag in (saved_etag, production_etag, *foreign_etags):
            assert request(url, "PUT", b'"stale"', **{"If-Match": foreign_etag})[0] == 412
        return etag

    staging = started(nodes=1)
    production.stop()
    with ExitStack() as listening:
        old_addresses = [address for node in production.nodes for address in (node.raft, node.bulk, node.http)]
        listeners = [
            listening.enter_context(socket.create_server(split_address(address.removeprefix("http://"), name="old")))
            for address in old_addresses
        ]
        restore(tmp_path / "save", staging, "staging", "--copy")
        (copy,) = staging.nodes
        assert request(copy.http, "GET", **{CLUSTER: identity})[0] == 421
        copy_etag = check_history_and_etags(copy.http)
        with connect(copy.http) as store:
            assert [(node.raft, node.http) for node in store.cluster().nodes] == [(copy.raft, copy.http)]
        dialled_listeners, _, _ = select.select(listeners, [], [], 2)
        assert dialled_listeners == []
    staging.stop()

    restore(tmp_path / "save", production, "games-2")
    assert request(first.http, "GET", **{CLUSTER: identity})[0] == 200
    check_history_and_etags(first.http, copy_etag)
    set_cluster(production, "n2", "games-2", "n1")
    edit(production, "n2", "join = true\n".__add__)
    production.start(["n2"])
    User(production, tmp_path).run(
        "members", "add", "n2", "--raft", second.raft, "--bulk", second.bulk, "--http", second.http, "--wait", 60
    )
    with connect(second.http) as store:
        until(lambda: [node.history and node.history.state for node in store.cluster().nodes] == ["complete"] * 2)
        assert [node.history.lost_gaps for node in store.cluster().nodes] == [0, 0]
        store.space("room").rollback("@good")
        assert store.space("room").load() == "good"


def test_clusters_from_separate_restores_are_reported(started, tmp_path: Path) -> None:
    cluster = started(nodes=2)
    user = User(cluster, tmp_path)
    user.run("status", "--check")
    for node in cluster.nodes:
        user.run("cluster", "save", tmp_path / node.id, "--config", cluster.folder / node.id / "node.toml")
    cluster.stop()
    for node in cluster.nodes:
        shutil.rmtree(node.data)
        user.run("cluster", "restore", tmp_path / node.id, "--data", node.data, "--as", "games-2")
        set_cluster(cluster, node.id, "games-2")
    cluster.start()
    cluster.wait_ready()

    first, second = cluster.nodes
    cause = "belong to 2 different clusters"
    warning = user.json("status")["endpoint_warning"]
    assert cause in warning and first.http in warning and second.http in warning
    assert cause in user.run("status", "--check", code=1)
    addresses = ("--raft", second.raft, "--bulk", second.bulk, "--http", second.http, "--endpoints", first.http)
    assert cause in user.run("members", "add", "n2", *addresses)
    assert cause in user.run("members", "add", "n2", *addresses, "--wait", 1, code=1).partition("Error")[2]

    cluster.stop(["n2"])
    shutil.rmtree(second.data)
    edit(cluster, "n2", "join = true\n".__add__)
    cluster.start(["n2"])
    assert cause not in user.run("members", "add", "n2", *addresses, "--wait", 60)
    assert "endpoint_warning" not in user.json("status")

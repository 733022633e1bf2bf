"""Indexes as operators see them: the commands, status and metrics, and restarts, transfers and recoveries."""

import asyncio
from collections.abc import Sequence
from itertools import count

import pytest

import lastgood
from lastgood_server.tools.local import LocalCluster
from tests.system import saves
from tests.system.contract_client import get_json
from tests.system.recovering import recover
from tests.system.users import PATIENCE_S, User, metric, wait_until_journals_are_compacted
from tests.waiting import until

pytestmark = pytest.mark.cluster
SHORT_JOURNAL = {"segment_bytes": 65_536, "journal_bytes_max": 262_144, "checkpoint_interval_ms": 100}
LOOKUPS_PER_S = 100


def add_players(cluster: LocalCluster, player_count: int) -> None:
    states = [{"email": f"{number}@example.com", "rating": number} for number in range(player_count)]
    rows = [{"space": f"player:{state['rating']}", "state": state, "create": True} for state in states]
    for start in range(0, player_count, 500):
        batch = get_json(f"{cluster.endpoints[0]}/v1/states", {"atomic": False, "saves": rows[start : start + 500]})
        assert batch["failed"] == 0, batch


def assert_ranks_players(endpoints: Sequence[str], player_count: int) -> None:
    with lastgood.sync.connect(endpoints, timeout_s=PATIENCE_S) as store:
        assert [(index.prefix, index.fields) for index in store.indexes()] == [("player:", ["email", "rating"])]
        leaders = [row.space for row in store.states("player:", order_by="-rating", limit=2)]
        assert leaders == [f"player:{player_count - 1}", f"player:{player_count - 2}"]


def test_commands_status_and_metrics_describe_an_index(running, tmp_path):
    user = User(running, tmp_path)
    add_players(running, 30)
    assert "there are no indexes" in user.run("index", "list")
    assert user.json("index", "create", "player:", "rating", "/email")["fields"] == ["email", "rating"]
    until(lambda: user.json("index", "list")[0]["ready"], "the index was not built")

    (listed,) = user.json("index", "list", "play")
    assert (listed["prefix"], listed["spaces"], listed["progress"], listed["error"]) == ("player:", 30, 1, None)
    assert listed["memory_bytes"] > 0 and user.json("index", "list", "match:") == []
    row = user.run("indexes").splitlines()[1].split()
    assert (row[:4], row[-1]) == (["player:", "email", "rating", "30"], "ready")
    assert "The index of 'player:' has 30 spaces" in user.run("status", "--check")
    assert user.json("status")["nodes"][0]["indexes"] == [listed]
    expected = {"": 1, "_building": 0, "_failed": 0, "_progress_ratio": 1, "_spaces": 30}
    expected["_memory_bytes"] = listed["memory_bytes"]
    assert {suffix: metric(running.endpoints[0], f"indexes{suffix}") for suffix in expected} == expected

    assert "has no field 'mail', only email, rating" in user.run("index", "delete", "player:", "rating", "mail", code=1)
    assert "there is no index of 'player'" in user.run("index", "delete", "player", code=1)
    assert user.json("index", "delete", "player:", "/email")["removed"] == ["email"]
    assert user.json("index", "delete", "player:")["removed"] == ["rating"]
    assert user.json("index", "list") == [] and metric(running.endpoints[0], "indexes_memory_bytes") == 0


@pytest.mark.parametrize(
    ("prefix", "field", "explanation"),
    [
        ("match:*", "status", "without a wildcard"),
        ("match:", "players/*/gold", "contains `*`"),
        ("match:", "/", "invalid field"),
        ("match:", "profile//email", "invalid field"),
    ],
)
def test_invalid_declaration_is_refused(running, prefix, field, explanation):
    with lastgood.sync.connect(running.endpoints) as store:
        for change in (store.create_index, store.delete_index):
            with pytest.raises(lastgood.BadRequest) as refused:
                change(prefix, field)
            assert explanation in refused.value.detail
        assert store.indexes("match") == []


@pytest.mark.slow
def test_index_survives_a_transfer_restarts_a_recovery_and_a_cluster_save(started, tmp_path):
    cluster = started(nodes=3, settings=SHORT_JOURNAL)
    add_players(cluster, 10)
    cluster.stop(["n3"])
    with saves.connect(cluster, "n1", "n2") as store:
        missed_index = store.cluster().commit_index
        store.create_index("player:", "rating", "email")
        padding = store.space("padding", create=True)
        for number in range(8):
            padding.write(number << 17, bytes([number]) * (1 << 17))
    wait_until_journals_are_compacted(cluster.endpoints[:2], missed_index)
    cluster.start(["n3"])
    cluster.wait_ready(installed=True)
    with saves.connect(cluster, "n3") as store:
        assert "install" in [transfer.purpose for transfer in store.transfers()]
    assert_ranks_players(cluster.endpoints[2:], 10)

    for node_id in cluster.ids:
        cluster.kill(node_id)
    cluster.start()
    cluster.wait_ready()
    for url in cluster.endpoints:
        assert_ranks_players([url], 10)

    saves.save(cluster, tmp_path / "save")
    cluster.stop()
    recover(cluster, "n3", "recovered")
    cluster.start(["n3"])
    cluster.wait_ready(node_ids=["n3"])
    assert_ranks_players(cluster.endpoints[2:], 10)

    cluster.stop()
    saves.restore(tmp_path / "save", cluster)
    assert_ranks_players(cluster.endpoints[:1], 10)


@pytest.mark.slow
@pytest.mark.elections
async def test_rolling_restart_fails_no_lookup(started, tmp_path):
    player_count = 20_000  # enough that a node is ready before its index is
    cluster = started(nodes=3)
    add_players(cluster, player_count)
    user = User(cluster, tmp_path)
    await asyncio.to_thread(user.run, "index", "create", "player:", "rating", "email")

    def wait_until_safe(node_id: str) -> None:
        # A process of its own keeps the command from delaying the lookups.
        command = user.start("safe-to-restart", node_id, "--wait", "2m")
        output = command.communicate()
        assert command.returncode == 0, output
        for node in cluster.nodes:
            assert node.id == node_id or get_json(f"{node.http}/v1/indexes?consistency=stale")[0]["ready"]

    def restart_all() -> None:
        for node_id in cluster.ids:
            wait_until_safe(node_id)
            cluster.stop([node_id])
            cluster.start([node_id])
        wait_until_safe("n1")

    async def look_up(store: lastgood.Store, number: int) -> None:
        player = number * 7_919 % player_count
        if number % 2:
            email = f"{player}@example.com"
            listing = store.states("player:", t"email = {email}")
        else:
            listing = store.states("player:", t"rating <= {player}", order_by="-rating", limit=1)
        assert [row.space for row in await listing] == [f"player:{player}"]
        assert listing.seen < 100, "a node scanned"

    await asyncio.to_thread(wait_until_safe, "n1")
    await asyncio.to_thread(wait_until_safe, "n2")
    loop = asyncio.get_running_loop()
    async with lastgood.connect(cluster.endpoints) as store:
        restarts = asyncio.ensure_future(asyncio.to_thread(restart_all))
        lookups = []
        started_s = loop.time()
        for number in count():
            lookups.append(asyncio.ensure_future(look_up(store, number)))
            await asyncio.sleep(started_s + (number + 1) / LOOKUPS_PER_S - loop.time())
            if restarts.done():
                break
        outcomes = await asyncio.gather(restarts, *lookups, return_exceptions=True)
    assert [outcome for outcome in outcomes if outcome is not None] == []

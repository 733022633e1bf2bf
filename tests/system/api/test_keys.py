"""The key-value store on three real nodes: blocking queries, rollbacks, durability and commands."""

import asyncio
import json
import os
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path

import aiohttp
import pytest

import lastgood
from lastgood import KeyStep
from lastgood_server.tools.local import LocalCluster
from tests.system.users import User
from tests.waiting import eventually

pytestmark = pytest.mark.cluster
NODES = 3


async def test_blocking_queries_wake_on_every_node_only_for_their_own_keys(running: LocalCluster) -> None:
    """Each node has many Consul-style blocking queries, both for the same keys and for different ones."""
    async with (
        lastgood.connect(running.endpoints) as store,
        aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0)) as http,
    ):
        await store.kv.put("w/a", b"1")
        index = (await store.kv.list("w/")).index

        async def waits(node: str, question: str) -> tuple[int, int]:
            async with http.get(f"{node}/v1/kv/{question}&index={index}&wait=60s") as answer:
                return int(answer.headers["X-Consul-Index"]), len(await answer.read())

        heard = [
            asyncio.create_task(waits(node, question))
            for node in running.endpoints
            for question in ["w/?recurse"] * 40 + ["w/b?raw", "?keys", "w?recurse"]
        ]
        others = [asyncio.create_task(waits(node, "w/a?raw")) for node in running.endpoints]
        await asyncio.sleep(0.5)
        assert not any(task.done() for task in heard)
        await store.kv.txn([KeyStep("set", "w/b", b"2"), KeyStep("check-not-exists", "w/c")])
        assert {found for found, _ in await asyncio.gather(*heard)} == {(await store.kv.get("w/b")).modify_index}
        assert not any(task.done() for task in others), "its key has not changed"
        await store.kv.delete("w/a")
        assert {size for _, size in await asyncio.gather(*others)} == {0}


async def test_blocking_query_times_out_normally_and_survives_a_failover(running: LocalCluster) -> None:
    async with lastgood.connect(running.endpoints) as store, lastgood.connect(running.endpoints) as other:
        known = await store.kv.list("none/")
        assert await store.kv.list("none/", index=known.index, wait=0.1) == known
        waiting = asyncio.create_task(store.kv.list("lost/", index=known.index, wait=60))
        await asyncio.sleep(0.5)
        running.kill(await eventually(running.leader))
        try:
            assert await other.kv.put("lost/a", b"1")
            assert [entry.key for entry in (await waiting).entries] == ["lost/a"]
        finally:
            running.start()
            running.wait_ready()


async def test_keys_roll_back_to_a_time(running: LocalCluster) -> None:
    async with lastgood.connect(running.endpoints) as store:
        before = datetime.now(UTC)
        await asyncio.sleep(0.05)
        await store.kv.put("t/a", b"1")
        await asyncio.sleep(0.05)
        between = datetime.now(UTC)
        await asyncio.sleep(0.05)
        await store.kv.txn([KeyStep("set", "t/a", b"2"), KeyStep("set", "t/b", b"2")])
        told = await store.kv.rollback_dry_run("t/", between)
        assert told.changes == [lastgood.KeyBack("t/a", b"2", b"1"), lastgood.KeyBack("t/b", b"2", None)]
        done = await store.kv.rollback("t/", between)
        assert told.keys == done.keys == 2 and told.to_index == done.to_index and told.index < done.index
        assert [(one.key, one.value) for one in (await store.kv.list("t/")).entries] == [("t/a", b"1")]
        assert (await store.kv.rollback("t/", timedelta(milliseconds=-1))).keys == 0, "nothing has changed since"
        assert (await store.kv.rollback("t/", before)).keys == 1
        assert (await store.kv.rollback("none/", "10m ago")).keys == 0
        with pytest.raises(lastgood.BadRequest, match="'soon' is not a valid time"):
            await store.kv.rollback("t/", "soon")


async def test_keys_survive_a_restart_of_all_nodes(running: LocalCluster, tmp_path: Path) -> None:
    async with lastgood.connect(running.endpoints) as store:
        await store.kv.txn([KeyStep("set", f"r/{number}", bytes(1000), number) for number in range(100)])
        await store.kv.delete("r/7")
        before = await store.kv.list("r/")
    running.stop()
    running.start()
    running.wait_ready()
    async with lastgood.connect(running.endpoints) as store:
        assert await store.kv.list("r/") == before and len(before.entries) == 99
        with pytest.raises(lastgood.Conflict, match="'r/1' exists") as refused:
            await store.kv.txn([KeyStep("delete-tree", "r/2"), KeyStep("check-not-exists", "r/1")])
        assert refused.value.extra == {"failed": [{"step": 1, "why": "key 'r/1' exists"}]}
        assert await store.kv.put("r/8", b"x", cas=before.entries[7].modify_index + 1) is False


def test_undo_of_a_rollback_preserves_later_changes_to_other_keys(running: LocalCluster, tmp_path: Path) -> None:
    user = User(running, tmp_path)
    with lastgood.sync.connect(running.endpoints) as store:
        good = store.kv.txn([KeyStep("set", "u/a", b"1"), KeyStep("set", "u/b", b"1")]).index
        store.kv.txn([KeyStep("set", "u/a", b"2"), KeyStep("set", "u/c", b"2")])
        undo = user.run("kv", "rollback", "u/", "--to", good).partition("undo it: lastgood ")[2]
        store.kv.txn([KeyStep("set", "u/b", b"3"), KeyStep("set", "u/d", b"3")])
        seen = user.json(*undo.split(), "--dry-run")
        assert [one["key"] for one in seen["changes"]] == ["u/a", "u/c"] and store.kv.get("u/c") is None
        user.run(*undo.split())
        found = {one.key: one.value for one in store.kv.list("u/").entries}
    assert found == {"u/a": b"2", "u/b": b"3", "u/c": b"2", "u/d": b"3"}


def test_kv_commands_write_read_roll_back_and_delete_keys(running: LocalCluster, tmp_path: Path) -> None:
    run = partial(User(running, tmp_path).run, "kv")
    run("put", "cli/a", "v1")
    run("put", "cli/b", "-", given=b"\x00from stdin")
    assert "wrote 2 bytes" in run("put", "cli/latin", os.fsdecode(b"\xfcb"))  # a word from a shell of another encoding
    assert "wrote 2 bytes" in run("put", "cli/latin", "-5")
    run("delete", "cli/latin")
    before = json.loads(run("list", "cli/", "--json"))["index"]
    assert run("get", "cli/a") == "v1" and run("get", "cli/b") == "\x00from stdin"
    assert "nothing was written" in run("put", "cli/a", "v2", "--cas", "0", code=1)
    run("put", "cli/a", "v2", "--cas", str(json.loads(run("get", "cli/a", "--json"))["modify_index"]))
    run("delete", "cli/b")
    assert "there is no key" in run("get", "cli/b", code=1)
    header, *rows = run("history", "cli/", "--limit", "2").splitlines()
    at = header.index("BECAME")
    assert [row[at:].split()[0] for row in rows] == ["-", "v2"]
    _, *rows = run("rollback", "cli/", "--to", str(before), "--dry-run").splitlines()
    assert [row.split()[:2] for row in rows] == [["cli/a", "v2"], ["cli/b", "-"]]
    undo = run("rollback", "cli/", "--to", str(before), "--reason", "v2 is bad").partition("undo it: lastgood kv ")[2]
    assert "nothing to roll back" in run("rollback", "cli/", "--to", str(before))
    redo = run(*undo.split()).partition("undo it: lastgood kv ")[2]
    assert run("get", "cli/a") == "v2"
    run(*redo.split())
    assert "v1" in run("list", "cli/") and run("get", "cli/b") == "\x00from stdin"
    assert run("delete", "cli/", "--recurse") == "removed cli/…\n"
    assert "there is no key cli/…" in run("delete", "cli/", "--recurse") and "no key cli/a" in run("delete", "cli/a")
    assert json.loads(run("list", "cli/", "--json"))["entries"] == []

"""Watchers learn of each change, even across leader changes. A slow watcher gets the latest version, not a backlog."""

import asyncio
import itertools
import time
from functools import partial

import pytest

import lastgood
from tests.system.contract_client import Client
from tests.waiting import eventually

pytestmark = pytest.mark.cluster
NODES = 3
numbers = itertools.count(1)


async def told(watching, until) -> list[lastgood.SpaceVersion]:
    """Returns the versions up to the first for which `until` holds."""
    found = []
    async with asyncio.timeout(60):
        async for now in watching:
            found.append(now)
            if until(now):
                return found
    raise AssertionError("a watch has no end")


async def test_watch_reports_each_kind_of_change(running) -> None:
    async with lastgood.connect(running.endpoints) as store, lastgood.connect(running.endpoints) as other:
        room = await other.space("watched", create=True)
        watching = room.watch()
        mine = await store.space("watched")
        (first,) = await told(watching, lambda now: True)
        assert (first.name, first.uid, first.lvc, first.state) == ("watched", mine.uid, 0, "active")

        async def after(change) -> lastgood.SpaceVersion:
            coming = asyncio.ensure_future(anext(watching))
            await asyncio.sleep(0.05)  # it waits
            await change
            return await asyncio.wait_for(coming, 60)

        assert (await after(mine.save({"fw": 1}))).lvc == 1
        good = await mine.snapshot()
        assert (await after(mine.save({"fw": 2}))).lvc == 2
        back = await after(mine.rollback(good))
        assert (back.lvc, back.epoch) == (3, mine.epoch)
        opened = await after(store.updates.open(["watched"], label="v2", deadline_s=60))
        assert opened.state == "updating"
        update = (await store.updates.list(space="watched"))[0]
        assert (await after(store.updates.confirm(update))).state == "active"
        await store.updates.open(["watched"], label="v3", deadline_s=0.3)
        expired = await told(watching, lambda now: now.state == "active")
        assert expired[-1].lvc == 4
        assert (await after((await store.space("watched")).delete())).state == "deleted"
        assert (await after(store.space("watched", create=True))).uid > mine.uid


async def has_moved(store) -> bool:
    try:
        await store.move_leader()
    except lastgood.Conflict:  # a handover is given up after a second
        return False
    return True


async def test_prefix_watch_survives_leader_changes(running) -> None:
    async with lastgood.connect(running.endpoints) as store, lastgood.connect(running.endpoints) as other:
        rooms = [await store.space(f"twin-{number}", create=True) for number in range(5)]
        beside = await store.space("else", create=True)
        watching = other.watch("twin-")
        assert {now.name for now in await told(watching, lambda now: now.name == "twin-4")} == {
            room.name for room in rooms
        }
        for lvc in range(1, 4):
            await eventually(partial(has_moved, store))
            for room in rooms:
                await asyncio.gather(room.write(0, b"%d" % lvc), beside.write(0, b"x"))
            left = {room.name for room in rooms}
            while left:
                now = await asyncio.wait_for(anext(watching), 60)
                assert now.name in {room.name for room in rooms}
                if now.lvc == lvc:
                    left.discard(now.name)


async def test_slow_watcher_skips_to_the_latest_version(running) -> None:
    async with lastgood.connect(running.endpoints) as store:
        room = await store.space("slow", create=True)
        watching = room.watch()
        await anext(watching)
        for number in range(200):
            await room.write(0, b"%d" % number)
        found = await told(watching, lambda now: now.lvc == 200)
        assert len(found) <= 2


def test_http_watch_reports_changes_after_an_index(api: Client) -> None:
    name = f"watched-{next(numbers)}"
    api.good("PUT", f"/v1/spaces/{name}", {})
    first = api.good("GET", f"/v1/watch?space={name}")
    assert [one["lvc"] for one in first["spaces"]] == [0]
    for node in api.endpoints:  # each notes changes from its first watch on
        below = api.good("GET", "/v1/watch?prefix=watched-", node=node)
        assert below["spaces"] is None
    api.good("PUT", f"/v1/spaces/{name}/data?offset=0", b"new")
    for place in (f"space={name}", "prefix=watched-"):
        found = api.good("GET", f"/v1/watch?{place}&index={below['index']}&wait=10s")
        assert [(one["name"], one["lvc"], one["state"]) for one in found["spaces"]] == [(name, 1, "active")]
    began = time.monotonic()
    assert api.good("GET", f"/v1/watch?prefix=watched-&index={found['index']}&wait=50ms")["spaces"] == []
    assert time.monotonic() - began >= 0.05
    for wrong in ("", "?space=a&prefix=b", "?prefix=a&wait=soon&index=1"):
        assert api.ask("GET", f"/v1/watch{wrong}").code == "bad_request"

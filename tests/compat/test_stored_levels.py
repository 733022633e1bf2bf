"""Data stored at each feature level since 3 opens completely, and operations that were in progress continue.

`make regenerate` generates the data of the current level.
"""

import asyncio
from datetime import datetime
from pathlib import Path
from typing import Any

import pytest

import lastgood
from lastgood_server.node.log.levels import LEVEL
from tests.compat.releases import LAST, LEVELS
from tests.compat.stored import compare, level_directory, node_command_at, opened, read_facts
from tests.tiers import slow_except


@pytest.mark.cluster
@pytest.mark.parametrize("level", slow_except([3, LEVELS[LAST], LEVEL], range(3, LEVEL + 1)))
def test_data_of_each_level_opens_and_pending_operations_continue(level: int, tmp_path: Path) -> None:
    """The nodes start an hour after they were stopped, because the archive retains per-second
    samples only for a day."""
    files = level_directory(level)
    facts = read_facts(files)
    stopped_s = datetime.fromisoformat(max(facts["moments"])).timestamp()
    with opened(files, tmp_path, command=node_command_at(stopped_s + 3_600)) as (_, cluster):
        for endpoint in cluster.endpoints:
            asyncio.run(compare(endpoint, facts))
            asyncio.run(look_back(endpoint, facts["moments"]))
        asyncio.run(go_on(cluster.endpoints, facts))


async def look_back(endpoint: str, moments: dict[str, Any]) -> None:
    """Into the archive: a node's undo log has none of them."""
    async with lastgood.connect(endpoint) as store:
        past = await store.space("past")
        assert {at: await past.load(at=at) for at in moments} == moments


async def go_on(endpoints: list[str], facts: dict[str, Any]) -> None:
    async with lastgood.connect(endpoints) as store:

        async def gold(*names: str) -> list[int]:
            return [(await (await store.space(name)).load())["gold"] for name in names]

        assert {one.name: one.epoch async for one in store.spaces(prefix="rewound-")} == facts.get("epochs", {})
        assert {index.prefix: index.fields for index in await store.indexes()} == facts.get("indexes", {})
        for name, expires in facts.get("deadlines", {}).items():
            assert (await store.space_info(name)).expires == expires
        if "undo" in facts:
            assert (await store.rollback(to=facts["undo"])).lost == []
            assert await store.get("match-2") == {"score": 2}
        assert [one.name async for one in store.deleted_spaces()] == ["deleted"]
        assert await (await store.restore_space("deleted")).load() == {"still": "there"}

        (update,) = [one for one in await store.updates.list() if one.state == "open"]
        await store.updates.abort(update)
        rooms = [one.name async for one in store.spaces(prefix="room-")]
        assert len(rooms) == facts["rooms"] and "room-new" not in rooms
        assert await gold("room-7", "room-8", "room-9") == [107, 100, 100]
        await store.rollback(prefix="room-", to="evening")
        assert await gold("room-7", "room-8", "room-9") == [100, 100, 100]

        assert (await store.routes.take_back("game")).version == "v1"
        assert await (await store.space("table-1")).load() == {"bet": 5}

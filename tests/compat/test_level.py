"""What nodes of each feature level since 3 have stored opens whole, and what had begun goes on.

tests/compat/make_level.py makes the data of the present one.
"""

from __future__ import annotations

import asyncio
import json
import sys
import tarfile
import time
from datetime import datetime
from pathlib import Path
from typing import Any

import pytest

import lastgood
from lastgood_server.node.log.levels import LEVEL
from tests.compat.stored import compare, opened

NODE = """
import sys
from dataclasses import replace
from lastgood_server.cluster import runtime, system
from lastgood_server.cluster.node_main import main
runtime.real_system = lambda: replace(system.real_system(), wall_ms=lambda: system.wall_ms() - {behind_ms})
sys.exit(main())
"""


@pytest.mark.cluster
@pytest.mark.parametrize("level", range(3, LEVEL + 1))
def test_what_a_level_stored_goes_on(level: int, tmp_path: Path) -> None:
    """The nodes start an hour after they were stopped: the archive keeps single seconds for a day."""
    files = Path(__file__).parent / f"level-{level}"
    with tarfile.open(files / "data.tar.xz") as archive:
        facts = json.load(archive.extractfile("facts.json"))
    behind_ms = round((time.time() - datetime.fromisoformat(max(facts["moments"])).timestamp() - 3_600) * 1_000)
    with opened(files, tmp_path, command=(sys.executable, "-c", NODE.format(behind_ms=behind_ms))) as (_, cluster):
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

"""Generates the stored data of the current feature level for test_stored_levels.py. `make regenerate` runs it.

It writes `level-N/data.tar.xz`, which holds the directory of a stopped three-node cluster (`@DATA@` stands for its
path), and `facts.json`, which describes the content. Regenerate the data whenever the format of an unreleased level
changes. After the release, the data is frozen, and the next level gets its own directory.
"""

import asyncio
import hashlib
import json
import tarfile
import tempfile
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import lastgood
from lastgood_server.chaos.aging import rewind_matches
from lastgood_server.node.log.levels import LEVEL
from lastgood_server.node.rollback.fences import RECENT_FENCES_MAX
from lastgood_server.tools.local import LocalCluster
from tests.compat.releases import is_released
from tests.compat.stored import make_portable

SPACES = 1_030  # more than one snapshot names: each takes its own when it first changes
SETTINGS = {
    "heap_step_bytes": 65_536,
    "ballast_bytes": 0,
    "segment_bytes": 65_536,
    "journal_bytes_max": 262_144,
    "undo_bytes_total": 1 << 20,
}
WEEK_S = 604_800  # an update that was extended by it does not count the time in which the cluster is off


async def fill(endpoints: list[str]) -> dict[str, Any]:
    """Everything that the level has brought, and what is there afterwards."""
    states: dict[str, dict[str, Any]] = {}
    async with lastgood.connect(endpoints) as store:
        while (await store.cluster()).cluster_version < LEVEL:
            await asyncio.sleep(0.05)

        # Older than its undo log: only the archive has it. One look at it a second.
        past = await store.space("past", create=True, policy=lastgood.Policy(undo_bytes=0, ring=1))
        moments = {}
        for turn in range(4):
            await past.save({"turn": turn})
            await asyncio.sleep(2.2)
            moments[datetime.now(UTC).isoformat()] = {"turn": turn}
            await asyncio.sleep(0.2)
        states["past"] = {"now": {"turn": 3}}

        # Small spaces, packed as one row each; a snapshot of them all, and an update that nobody has ended.
        for start in range(0, SPACES, 103):
            names = [f"room-{number}" for number in range(start, start + 103)]
            rooms = await asyncio.gather(*(store.space(name, create=True) for name in names))
            await asyncio.gather(*(room.save({"gold": 100}) for room in rooms))
        await store.snapshot_many(prefix="room-", label="evening")
        await (await store.space("room-7")).put({"gold": 107})
        await store.updates.extend(
            await store.updates.open(prefix="room-", label="v2", deadline_s=60), deadline_s=WEEK_S
        )
        for name in ("room-7", "room-8"):
            await (await store.space(name)).put({"gold": -1})
        await (await store.space("room-new", create=True)).save({"gold": 0})
        states["room-7"] = {"now": {"gold": -1}, "evening": {"gold": 100}}
        states["room-9"] = {"now": {"gold": 100}, "evening": {"gold": 100}}

        deleted = await store.space("deleted", create=True)
        await deleted.save({"still": "there"})
        await deleted.delete()

        # A rollback whose undo names the space that it deleted.
        await store.put("match-1", {"score": 1})
        await store.snapshot_many(prefix="match-", label="kickoff")
        await store.put("match-2", {"score": 2})
        deleting = await store.rollback(prefix="match-", to="@kickoff")

        # The oldest of these fences are retired.
        await rewind_matches(store, "rewound-", RECENT_FENCES_MAX + 4)
        epochs = {space.name: space.epoch async for space in store.spaces(prefix="rewound-")}

        # A release that has ended well, and can be taken back with its spaces.
        table = await store.space("table-1", create=True)
        await table.save({"bet": 5})
        await store.routes.start("game", "v1")
        await store.release("game", "v2", prefix="table-", weights=[100], every_s=0.1)
        table = await store.space("table-1")
        await table.load()
        await table.put({"bet": 6})
        states["table-1"] = {"now": {"bet": 6}}

        await store.create_index("room-", "gold")
        await store.put("session", {"user": "ann"}, ttl=10**9)
        deadlines = {"session": (await store.space_info("session")).expires}

        spaces = {}
        for name in ("past", "room-7", "room-8", "room-1029", "table-1"):
            space = await store.space(name)
            held = await space.read()
            kept = {str(one.id): {"label": one.label, "root": one.root} async for one in space.snapshots()}
            spaces[name] = {"size": len(held), "sha256": hashlib.sha256(held).hexdigest(), "snapshots": kept}
    return {
        "spaces": spaces,
        "states": states,
        "moments": moments,
        "rooms": SPACES,
        "undo": deleting.undo,
        "epochs": epochs,
        "indexes": {"room-": ["gold"]},
        "deadlines": deadlines,
    }


def main() -> None:
    out = Path(__file__).parent / f"level-{LEVEL}"
    if is_released(LEVEL):
        print(f"feature level {LEVEL} is released, so its stored data is frozen")
        return
    with tempfile.TemporaryDirectory() as folder:
        data = Path(folder) / "data"
        cluster = LocalCluster.create(data, settings=SETTINGS)
        cluster.start()
        try:
            cluster.wait_ready()
            facts = asyncio.run(fill(cluster.endpoints))
        finally:
            cluster.stop()
        make_portable(data)
        (Path(folder) / "facts.json").write_text(json.dumps(facts, indent=1))
        out.mkdir(exist_ok=True)
        with tarfile.open(out / "data.tar.xz", "w:xz", preset=9) as archive:
            for name in ("data", "facts.json"):
                archive.add(Path(folder) / name, name)
    print(out, (out / "data.tar.xz").stat().st_size)


if __name__ == "__main__":
    main()

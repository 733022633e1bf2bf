"""The scripts in examples/repairs repair five incidents in a running game.

Each player must end up as in a model without the incident. The three nodes require tokens, and the leader is killed
while the repairs save.
"""

import asyncio
import json

import pytest

from benchmarks.rollbacks.incidents import INCIDENTS, playing
from tests.system.users import User
from tests.waiting import eventually

pytestmark = pytest.mark.cluster
ROOMS, PAUSE_S = 6, 0.2


@pytest.mark.slow
async def test_example_scripts_repair_five_incidents_under_load(started, tmp_path):
    # With such a short undo log, only the archive has the incidents.
    cluster = started(nodes=3, secure=True, settings={"undo_records_max": 3})
    trust = cluster.trust("write")
    user = User(
        cluster, tmp_path, LASTGOOD_TOKEN_FILE=f"{cluster.folder}/token.write", LASTGOOD_CACERT=str(trust.cafile)
    )
    all_suffered, killed = asyncio.Barrier(len(INCIDENTS)), []

    async def command(*words):
        process = user.start("repair", *words, "--json")
        out, errors = await asyncio.to_thread(process.communicate, timeout=300)
        assert process.returncode == 0, (out, errors)
        return json.loads(out)

    async def kill_the_leader(store):
        async for _ in store.watch("repair."):  # the first save is announced
            killed.append(await eventually(lambda: cluster.leader(timeout_s=30)))
            await asyncio.to_thread(cluster.kill, killed[0])
            return

    async def play(name):
        incident, options = INCIDENTS[name], {"token": trust.token, "cafile": trust.cafile, "timeout_s": 120}
        async with playing(cluster.endpoints, f"{name}-", ROOMS, PAUSE_S, unreachable_s=120, **options) as game:
            hit = game.rooms[:1] if name == "lost_sword" else game.rooms[:4]
            enough = 2 if name in ("tenfold_reward", "duplicated_items") else 1
            await game.turns(1)
            since, until = await game.suffer(name, hit, lambda: game.until(lambda room: room.damages >= enough, hit))
            await game.turns(3)
            if await all_suffered.wait() == 0:
                tasks.create_task(kill_the_leader(game.store))
            words = [name, "--prefix", game.prefix, "--since", since, "--until", until, "--run", incident.command]
            words += ["--exact-steps", "--step-fields", incident.step_fields] if incident.step_fields else []
            assert (await command(*words))["changed"] == [room.name for room in hit]
            again = await game.store.repair(
                name, lambda case: case["now"], prefix=game.prefix, since=since, until=until
            )
            assert (again.changed, again.earlier) == ([], len(hit))
            await game.turns(1)
            await game.stop()
            assert await game.wrong() == []
            await all_suffered.wait()

    async with asyncio.timeout(600), asyncio.TaskGroup() as tasks:
        for name in INCIDENTS:
            tasks.create_task(play(name))
    assert killed

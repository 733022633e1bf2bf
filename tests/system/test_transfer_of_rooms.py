"""One snapshot transfer of many small rooms survives every kind of interruption while saves continue."""

import asyncio
import random
from contextlib import suppress
from pathlib import Path

import pytest

import lastgood
from lastgood.files import in_parallel
from lastgood_server.chaos.transfer_cuts.lag import MIB, Lag, resent_bytes_max
from tests.system.test_install import lagging, world  # noqa: F401

pytestmark = [pytest.mark.cluster, pytest.mark.slow]
ROOMS = 50_000
STATE_BYTES = 1_000
RATE = 8 * MIB
MEMORY_BYTES_MAX = 400 * MIB  # of any node


class MissedRooms(Lag):
    async def _write(self, count):
        self.rooms, self.versions = {}, {}

        async def create(number):
            self.rooms[number] = await self.store.space(f"room-{number}", create=True)
            await self.save(number)
            await self.save(number)

        await in_parallel(range(count // STATE_BYTES), 256, create)

    async def save(self, number):
        state = {"noise": random.randbytes(STATE_BYTES // 2).hex()}
        self.versions.setdefault(number, {})[(await self.rooms[number].save(state)).lvc] = state

    async def keep_saving(self, stop):
        """Returns the most memory that a node used meanwhile."""
        memory_bytes = 0
        while not stop.is_set():
            await asyncio.gather(*map(self.save, random.sample(range(ROOMS), 10)), asyncio.sleep(0.1))
            memory_bytes = max(memory_bytes, *(anonymous_bytes(self.arena.pid(node)) for node in self.arena.ids))
        return memory_bytes


def anonymous_bytes(pid):
    """The memory of a process without the files that it has mapped; 0 while it is not running."""
    with suppress(OSError, IndexError):
        return int(Path(f"/proc/{pid}/status").read_text().split("RssAnon:")[1].split()[0]) << 10
    return 0


@pytest.mark.timeout(1_200)
async def test_transfer_resumes_after_cuts_kills_and_a_change_of_leader(world):  # noqa: F811
    async with lagging(world, MissedRooms) as lag:
        arena, stop = lag.arena, asyncio.Event()

        async def cut(row):
            await arena.isolate(lag.victim)
            await asyncio.sleep(2)
            await lag.heal(row)

        async def kill_receiver(row):
            await arena.kill(lag.victim)
            await arena.restart(lag.victim)

        async def kill_sender(row):
            await arena.kill(row["peer"])
            await asyncio.sleep(2)
            await arena.restart(row["peer"])

        async def change_leader(row):
            leader = await arena.leader()
            while not await arena.move_leader(next(node for node in lag.others if node != leader)):
                await asyncio.sleep(0.1)

        faults = {0.1: cut, 0.3: kill_receiver, 0.4: kill_sender, 0.5: cut, 0.6: change_leader, 0.9: cut}
        try:
            await lag.make(ROOMS * STATE_BYTES, rate=RATE)
            saving = asyncio.create_task(lag.keep_saving(stop))
            for share, fault in faults.items():
                row = await lag.until(share)
                assert row["state"] not in ("done", "failed"), (share, row)
                await fault(row)
            row = await lag.done()
            carried_bytes = await lag.carried()
            stop.set()
            memory_bytes = await saving
        finally:
            await lag.stop()
        print(row, f"{carried_bytes:,} bytes on the wire, at most {memory_bytes:,} in memory")
        assert row["state"] == "done"
        assert row["resent_bytes"] <= resent_bytes_max(row, len(faults))
        assert memory_bytes <= MEMORY_BYTES_MAX

        async with lastgood.connect(world[0].node(lag.victim).http) as store:
            await arena.move_leader(lag.victim)
            listed = {one.space: one.state async for one in store.states("room-")}
        assert listed == {f"room-{number}": states[max(states)] for number, states in lag.versions.items()}
        for number in range(0, ROOMS, 250):
            for lvc, state in lag.versions[number].items():
                assert await arena.ask(lag.victim, f"/v1/spaces/room-{number}/state?at=lvc:{lvc}") == state

"""A snapshot offer updates the running transfer, or starts a new one if that has just finished."""

import asyncio
import random

from lastgood_server.chaos.sim.disk import SimDisk
from lastgood_server.cluster.consensus.replica import Base, Replica, ReplicaConfig
from lastgood_server.wal.journal import JournalConfig, RaftJournal
from tests.unit.cluster.consensus.machine import Machine


def replica_with(machine: Machine) -> Replica:
    disk = SimDisk(seed=1)
    replica = Replica(
        config=ReplicaConfig("a", "test", "a-1", ("127.0.0.1", 0), {"b": ("127.0.0.1", 1)}),
        journal=RaftJournal.open(disk, "/journal", JournalConfig(bytes_max=65_536)),
        machine=machine,  # type: ignore[arg-type]
        now=lambda: 0.0,
        random=random.Random(1).random,
        wall_ms=lambda: 0,
        on_fatal=lambda error: None,
    )
    replica.fetcher = machine
    return replica


async def test_offer_at_the_end_of_a_transfer_starts_a_new_one() -> None:
    machine = Machine()
    replica = replica_with(machine)
    ended: asyncio.Future[int] = asyncio.get_running_loop().create_future()

    def first_is_in(installed: Base) -> None:
        # What the core does when the leader's next offer comes in the same tick of the loop.
        replica.fetch(Base(299, 1, 298, 1, b"d" * 16), "b", lambda later: ended.set_result(later.index))

    replica.fetch(Base(297, 1, 296, 1, b"d" * 16), "b", first_is_in)
    async with asyncio.timeout(60):
        assert await ended == 299
    assert machine.asked == [297, 299] and machine.older == []


async def test_offer_during_a_transfer_is_passed_to_that_transfer() -> None:
    machine = Machine()
    replica = replica_with(machine)
    ended: asyncio.Future[int] = asyncio.get_running_loop().create_future()
    replica.fetch(Base(299, 1, 298, 1, b"d" * 16), "b", lambda installed: ended.set_result(installed.index))
    replica.fetch(Base(200, 1, 199, 1, b"d" * 16), "b", lambda installed: None)
    async with asyncio.timeout(60):
        assert await ended == 299
    assert machine.asked == [299] and machine.older == [200]

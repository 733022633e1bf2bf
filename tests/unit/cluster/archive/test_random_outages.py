"""Reads of history are complete or refused while links fail and members fill their gaps at random moments.

To run other seeds, set HISTORY_SEEDS to a range such as `100:500`.
"""

import asyncio
import os
import random
from contextvars import ContextVar
from functools import partial
from itertools import combinations

import pytest

from lastgood.api.moments import parse_moment
from lastgood_server.cluster.answer import ProblemError, rfc3339
from lastgood_server.node.archive import run_copy, sample_copy
from lastgood_server.node.log.commands import Tx
from lastgood_server.node.undo.record import MEDIUM_BYTES
from tests.tiers import slow_after
from tests.unit.cluster.archive.members import Member
from tests.unit.cluster.archive.readers import changed_by, list_versions, search

SEEDS = range(*map(int, os.environ.get("HISTORY_SEEDS", "0:20").split(":")))
PHASES = 6
IN_FILLER = ContextVar("in_filler", default=False)


async def state_or_before(member, at):
    pinned = await member.reads.pin_or_before("room", parse_moment(at), "linearizable")
    return pinned.lvc, hash(bytes(pinned.read(0, pinned.size)))


def random_read(rng, versions):
    lvc = rng.randrange(2, len(versions))
    states = [partial(state_or_before, at=at) for at in (f"lvc:{lvc}", rfc3339(versions[lvc].at_ms + 50))]
    walks = [partial(Member.walk, name="room", consistency=level) for level in ("linearizable", "stale")]
    listings = [partial(list_versions, consistency=level) for level in ("linearizable", "stale")]
    return rng.choice([search, changed_by, *states, *walks, *listings])


async def write_history_with_gaps(members, cluster, rng, room_bytes):
    """Each change remains in the archive of at least one member of `cluster`."""
    replaced_in = {member: rng.randrange(1, PHASES) for member in rng.sample(cluster, rng.choice([0, 0, 1, 2]))}
    await members.wait(7)
    for phase in range(PHASES):
        keeper = rng.choice([member for member in cluster if replaced_in.get(member, 0) <= phase])
        for member in cluster:
            is_up = member is keeper or phase in (0, PHASES - 1, replaced_in.get(member)) or rng.random() < 0.4
            if is_up and not member.is_up:
                member.return_by_transfer()
            elif member.is_up and not is_up:
                await member.stop()
            if replaced_in.get(member) == phase:
                await member.replace()
        await members.wait(7)
        for is_last in [False] * rng.randrange(4) + [True]:
            members.change(Tx("room", [(rng.randrange(room_bytes - 40), rng.randbytes(40))]))
            await members.wait(0)
            # Members agree on the states of a large room only if they sample every version.
            await members.wait(7 if is_last or room_bytes > MEDIUM_BYTES else rng.choice([1, 7, 61]))


class Disturbances:
    """Toggles links and runs fillers before and after each archive access and each request of a read."""

    def __init__(self, cluster, rng, has_outages):
        self.cluster, self.rng, self.ticks = cluster, rng, {}
        self.fill_rate, self.toggle_rate = rng.choice([0, 0, 0.01, 0.1]), rng.choice([0.002, 0.02, 0.2])
        self.unreliable_links = [frozenset(pair) for pair in combinations(cluster, 2) if has_outages]
        self.broken_links = {link for link in self.unreliable_links if rng.random() < 0.4}
        for member in cluster:
            member.archivist.thread.do = partial(self._around, member.archivist.thread.do)
            member.peer_history.call = partial(self._around, member.peer_history.call)
            member.reads.history.find_missing_range = partial(
                self._after_filling, member.reads.history.find_missing_range
            )

    def connected_peer_ids(self, member):
        return [peer.id for peer in member.peers() if {member, peer} not in self.broken_links]

    async def end(self):
        self.fill_rate, self.unreliable_links, self.broken_links = 0, [], set()
        await asyncio.gather(*self.ticks.values())

    async def _around(self, call, *arguments):
        await self._disturb()
        result = await call(*arguments)
        await self._disturb()
        return result

    async def _after_filling(self, call, *arguments, **options):
        """Makes a copy likely in the short interval between the requests for data and for coverage."""
        for member in self.rng.sample(self.cluster, self.rng.randrange(4)):
            await self._start_filler(member)
        return await call(*arguments, **options)

    async def _disturb(self):
        if self.unreliable_links and self.rng.random() < self.toggle_rate:
            self.broken_links ^= {self.rng.choice(self.unreliable_links)}
        if not IN_FILLER.get() and self.rng.random() < self.fill_rate:
            tick = self._start_filler(self.rng.choice(self.cluster))
            for _ in range(self.rng.choice([0, 100, 5_000])):  # bounded: the filler may need a lock that the read holds
                if not tick.done():
                    await asyncio.sleep(0)
        for _ in range(self.rng.choice([0, 0, 1, 10])):
            await asyncio.sleep(0)

    def _start_filler(self, member):
        if member not in self.ticks:
            self.ticks[member] = asyncio.create_task(self._tick(member))
        return self.ticks[member]

    async def _tick(self, member):
        IN_FILLER.set(True)
        member.filler._due_s = 0
        await member.filler.tick()
        del self.ticks[member]


@pytest.mark.parametrize("has_outages", [False, True], ids=["connected", "outages"])
@pytest.mark.parametrize("seed", slow_after(2, SEEDS))
async def test_read_is_complete_or_refused(cluster_of, monkeypatch, seed, has_outages):
    rng = random.Random(seed)
    room_bytes = rng.choice([5_000, 20_000, 70_000, 200_000, 400_000])
    if rng.random() < 0.5:
        for module in (run_copy, sample_copy):
            monkeypatch.setattr(module, "PARCEL_BYTES", 1)
    members = cluster_of({"room": room_bytes}, seed=seed, count=4)
    reference, *cluster = members.all  # the reference has every change, but is not a member of the cluster
    monkeypatch.setattr(Member, "peers", lambda own: [peer for peer in cluster if own not in (peer, reference)])
    await write_history_with_gaps(members, cluster, rng, room_bytes)
    disturbances = Disturbances(cluster, rng, has_outages)
    monkeypatch.setattr(Member, "connected_peer_ids", property(disturbances.connected_peer_ids))

    async def check_read(member, *, is_filled=False):
        read = random_read(rng, members.versions["room"])
        expected, context = await read(reference), f"{read} on {member.id}, {room_bytes=}, {is_filled=}"
        member.archivist.clear_cache()
        try:
            result = await read(member)
        except ProblemError as refused:
            detail, is_stale = refused.answer.body["detail"], "stale" in getattr(read, "keywords", {}).values()
            assert (has_outages or is_stale) and not is_filled, f"{context}: {detail}"
            assert "not on any reachable member" in detail, f"{context}: {detail}"
        else:
            assert result == expected, context

    try:
        for member in rng.choices(cluster, k=8):
            await check_read(member)
    finally:
        await disturbances.end()
    await members.wait(15)  # the longest pause between sweeps
    assert {*await members.fill()} == {"complete"}
    for member in cluster:
        await check_read(member, is_filled=True)

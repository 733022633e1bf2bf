"""A follower that must install, and what may happen meanwhile. Bytes are counted by the proxies.

The power cut of a receiver is in tests/root.
"""

from contextlib import asynccontextmanager

import pytest

import lastgood
from lastgood_server.chaos.clients.http_client import JudgeClient
from lastgood_server.chaos.clients.workload import Workload
from lastgood_server.chaos.drill import ArenaDrill
from lastgood_server.chaos.network.proxied import Fabric
from lastgood_server.chaos.transfer_cuts.cases import CASES, run_case
from lastgood_server.chaos.transfer_cuts.lag import MIB, SETTINGS, Lag, resent_bytes_max
from tests.tiers import slow_except
from tests.waiting import PATIENT

pytestmark = pytest.mark.cluster
CASE_BYTES = 96 * MIB
RATE = 48 * MIB
FIRST_BYTE_S_MAX = 30.0  # the goal is 1 s on a quiet machine; tests run on busy ones


@pytest.fixture
def world(tmp_path):
    with Fabric() as fabric, fabric.cluster(tmp_path / "cluster", settings=PATIENT | SETTINGS).up() as cluster:
        yield cluster, fabric


class HeldBack(Lag):
    """The proxies stop the bytes soon after the share that is waited for: the last tenth takes only 0.1 s."""

    async def until(self, share):
        row = await super().until(0)
        left = max(1, int((share + 0.05) * row["total_bytes"]) - row["done_bytes"])
        for other in self.others:
            self.arena.fabric.cut_after(other, self.victim, "bulk", left)
        return await super().until(share)


@asynccontextmanager
async def lagging(world, kind=Lag):
    cluster, fabric = world
    async with (
        JudgeClient({node.id: node.http for node in cluster.nodes}) as door,
        lastgood.connect(cluster.endpoints) as store,
    ):
        said = []
        arena = ArenaDrill(cluster, fabric, Workload(door, seed=1), door=door, seconds=0, seed=1, out=said.append)
        yield kind(arena, store, (await arena.followers())[0])
        assert not arena.failures, said


@pytest.mark.promise(of="transfers")
@pytest.mark.parametrize("mib", [64, pytest.param(256, marks=pytest.mark.slow)])
async def test_one_install_cut_at_10_50_and_90_percent(world, mib):
    async with lagging(world, HeldBack) as lag:
        try:
            await lag.make(mib * MIB, rate=2 * RATE)
            row, cuts = await lag.cut_at((0.1, 0.5, 0.9))
            carried = await lag.carried()
        finally:
            await lag.stop()
        assert (row["state"], cuts) == ("done", 3), row
        assert row["total_bytes"] >= (mib - 4) * MIB  # the last writes may be newer than the copy, and come by the log
        assert row["resent_bytes"] <= resent_bytes_max(row, cuts), row
        # What frames and the lists of leaves and digests cost is less than 2 %.
        assert carried <= row["total_bytes"] * 1.02 + resent_bytes_max(row, cuts)
        assert len(await lag.roots()) == 1


@pytest.mark.parametrize("name", slow_except(["receiver-killed"], CASES))
async def test_an_install_goes_on_where_it_was(world, name, record_property):
    case = CASES[name]
    async with lagging(world) as lag:
        # So slow that what is left at 90 % takes longer than it takes to see that it is.
        outcome = await run_case(case, lag, CASE_BYTES, rate=RATE // 2 if name.endswith("90") else RATE)
        told = f"{name}: {outcome.twice:,} bytes twice, {outcome.row['resumes']} resumes, "
        told += f"{outcome.carried - outcome.total:,} beside the pages, first byte after {outcome.first_byte_s} s, "
        told += f"{outcome.rate} B/s in all, {outcome.rate_after} after it"
        record_property("told", told)
        print(told)
        assert outcome.row["state"] == "done"
        assert outcome.twice <= outcome.twice_max, told
        # A kill may cost what was asked for and not verified, and the lists are asked for again.
        assert outcome.carried <= outcome.total * 1.04 + outcome.twice_max, told
        if case.faults:
            assert outcome.first_byte_s is not None and outcome.first_byte_s <= FIRST_BYTE_S_MAX, told
        assert len(await lag.roots()) == 1

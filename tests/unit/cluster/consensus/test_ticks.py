"""Scheduling of the core's ticks on the event loop."""

import asyncio

from lastgood_server.cluster.consensus.ticks import LoopTicks


async def test_long_work_gets_one_slice_per_loop_iteration():
    slices = []
    ticks = LoopTicks(asyncio.get_running_loop(), lambda timers: slices.append(timers) or len(slices) < 20)
    ticks.run_now()
    for turn in range(2, 21):
        ticks.run_now()
        ticks.run_soon(timers=turn == 7)
        await asyncio.sleep(0)
        assert (len(slices), slices[-1]) == (turn, turn == 7)
    ticks.run_soon()
    ticks.run_now()
    assert len(slices) == 21, "short work runs at once"
    await asyncio.sleep(0)
    assert len(slices) == 21

"""Long reads of older states prefer the archive, and limit their use of the loop and of memory."""

import asyncio
import gc
import weakref
from collections import Counter
from functools import partial

import pytest

from lastgood.api.moments import AtVersion
from lastgood_server.cluster.answer import ProblemError
from lastgood_server.cluster.sandbox.tasks import SpaceSearchJob
from lastgood_server.cluster.threads import SLICE_S
from lastgood_server.node.log.commands import CreateSpaceOp, DeleteSpaceOp
from tests.unit.cluster.service.rollback.leader import PAGE, Leader


async def test_undo_log_supplies_only_the_changes_that_the_archive_lacks(tmp_path) -> None:
    leader, contents = Leader(tmp_path), [b""]
    leader.one(CreateSpaceOp("room"))
    await leader.archivist.tick()
    for turn in range(105):
        leader.save("room", {"chat": "x" * (turn * 37 % 300), "turn": turn})
        contents.append(leader.bytes_of("room"))
        if turn == 99:
            await leader.archivist.finish()
    for newest, oldest in ((105, 100), (100, 0)):
        steps = await leader.reads.steps_back_from(await leader.reads.pin("room", AtVersion(newest), "linearizable"))
        assert [*SpaceSearchJob(contents[newest], PAGE, steps).older_contents()] == contents[oldest:newest][::-1]
    leader.close()


async def test_the_result_of_a_long_read_is_freed_without_the_collector(tmp_path) -> None:
    leader = Leader(tmp_path)
    gc.disable()
    try:
        result = weakref.ref(await leader.reads.run_sliced(lambda: iter([None, {"steps"}])))
        await asyncio.sleep(0)
        assert result() is None
    finally:
        gc.enable()
        leader.close()


async def test_concurrent_long_reads_share_one_time_budget_per_tick(tmp_path, monkeypatch) -> None:
    leader, slices_by_tick, tick = Leader(tmp_path), Counter[int](), 0
    monkeypatch.setattr(leader.parts.replica, "now", lambda: slices_by_tick.total() * SLICE_S / 100)

    def slices():
        for _ in range(1000):
            slices_by_tick[tick] += 1
            yield None
        yield True

    reads = asyncio.gather(*(leader.reads.run_sliced(slices) for _ in range(4)))
    while not reads.done():
        await asyncio.sleep(0)
        tick += 1
    leader.close()
    assert slices_by_tick.total() == 4000
    assert 100 <= max(slices_by_tick.values()) < 160  # in the tick in which a read ends, another may have all of it


async def test_older_states_never_come_from_a_new_space_with_the_same_name(tmp_path) -> None:
    leader = Leader(tmp_path)
    leader.one(CreateSpaceOp("room"))
    for turn in range(3):
        leader.save("room", {"old": turn})
    pinned = await leader.reads.pin("room", AtVersion(3), "linearizable")
    leader.one(DeleteSpaceOp("room"))
    leader.one(CreateSpaceOp("room"))
    for turn in range(5):
        leader.save("room", {"new": turn})
    for read in (partial(leader.reads.steps_back_from, pinned), partial(leader.reads.step_back_to, pinned, 2, "stale")):
        with pytest.raises(ProblemError) as raised:
            await read()
        assert raised.value.answer.status == 404
    leader.close()

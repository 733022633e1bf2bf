"""A node returns free memory to the kernel only after it has grown, and collects garbage in small steps."""

import asyncio
import gc
import subprocess
import sys
import weakref

import pytest

from lastgood_server.cluster.memory import (
    GROWTH_BYTES_MAX,
    collect_young_objects,
    release_free_memory,
)
from lastgood_server.cluster.telemetry.memory_usage import find_malloc_trim

HOLES = """
from lastgood_server.cluster.telemetry.metrics import private_bytes
from lastgood_server.cluster.telemetry.memory_usage import find_malloc_trim
blocks = [bytearray(20_000) for _ in range(5_000)]
full = private_bytes()
del blocks[::2]
kept = private_bytes()
find_malloc_trim()(0)
print(full - kept, kept - private_bytes())
"""


async def test_memory_is_trimmed_only_after_enough_growth():
    start = 100 << 20
    seen = iter([start, start + GROWTH_BYTES_MAX - 1, start - 10, start - 10 + GROWTH_BYTES_MAX, start])
    asked: list[int] = []
    trimmed_at: list[int] = []

    def measure() -> int:
        asked.append(next(seen))
        return asked[-1]

    def trim(padding: int) -> None:
        assert padding == 0
        trimmed_at.extend(asked)

    with pytest.raises(RuntimeError, match="StopIteration"):  # nothing more to measure
        await release_free_memory(trim, measure, interval_s=0)
    assert trimmed_at == [start, start + GROWTH_BYTES_MAX - 1, start - 10, start - 10 + GROWTH_BYTES_MAX]


async def test_trim_job_returns_immediately_without_glibc():
    await release_free_memory(None)


@pytest.mark.skipif(find_malloc_trim() is None, reason="needs glibc's malloc_trim")
def test_trim_releases_gaps_between_allocated_blocks():
    """100 MB of blocks, every other one freed: the process keeps it all until it is trimmed."""
    ran = subprocess.run([sys.executable, "-c", HOLES], capture_output=True, text=True, check=True)
    freed_by_itself, given_back = map(int, ran.stdout.split())
    assert freed_by_itself < 10_000_000
    assert given_back > 25_000_000, "half of 100 MB, less the pages that living blocks share"


async def test_young_objects_are_collected_although_their_number_does_not_grow() -> None:
    collecting = asyncio.create_task(collect_young_objects(interval_s=0.001))
    gc.disable()  # as if as many were freed as made
    try:
        cycle, freed = asyncio.Event(), asyncio.Event()
        cycle.itself = cycle
        weakref.finalize(cycle, freed.set)
        del cycle
        await asyncio.wait_for(freed.wait(), 30)
    finally:
        gc.enable()
        collecting.cancel()

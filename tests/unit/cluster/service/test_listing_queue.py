"""Concurrent listings are bounded."""

import asyncio

import pytest

from lastgood_server.cluster.answer import ProblemError
from lastgood_server.cluster.service.pace import ListingQueue


async def test_listings_wait_for_their_turn_and_a_full_queue_refuses():
    queue = ListingQueue(accepted_max=3, running_max=2)
    finish = asyncio.Event()
    started = []

    async def run(number):
        async with queue.running_slot():
            started.append(number)
            await finish.wait()

    listings = asyncio.gather(*map(run, range(3)))
    await asyncio.sleep(0)
    assert started == [0, 1]
    with pytest.raises(ProblemError) as refusal:
        await run(3)
    assert refusal.value.answer.status == 429
    finish.set()
    await listings
    await run(4)
    assert started == [0, 1, 2, 4]

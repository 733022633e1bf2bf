"""The event feed serves many readers without blocking the loop."""

import asyncio

from lastgood_server.cluster.service.status.feed import READERS_PER_TICK, EventFeed, EventLineCache
from lastgood_server.node.log.results import EventRecord

READERS = 3 * READERS_PER_TICK + 1


async def test_signal_wakes_all_readers_a_few_per_tick() -> None:
    feed, woken = EventFeed(node_id="n1", wall_ms=lambda: 0), []

    async def read(number: int) -> None:
        assert await feed.wait(None)
        woken.append(number)

    async with asyncio.TaskGroup() as readers:
        for number in range(READERS):
            readers.create_task(read(number))
        await asyncio.sleep(0)  # all wait now
        feed.signal()
        feed.signal()
        await asyncio.sleep(0)
        await asyncio.sleep(0)
        assert len(woken) == READERS_PER_TICK
    assert woken == list(range(READERS))


async def test_close_wakes_all_readers() -> None:
    feed = EventFeed(node_id="n1", wall_ms=lambda: 0)
    readers = [asyncio.create_task(feed.wait(None)) for _ in range(READERS)]
    await asyncio.sleep(0)
    feed.signal()
    feed.close()
    assert sorted(await asyncio.gather(*readers)) == [False] * READERS


def test_an_event_is_rendered_once_for_all_streams() -> None:
    lines = EventLineCache()
    event, other = (EventRecord(7, 9, "space.created", space, 0, {}) for space in ("a", "b"))
    assert lines.line(event) is lines.line(event)
    assert b'"space":"b"' in lines.line(other)

"""`in_parallel`: its concurrency limit, failures and cancellation."""

import asyncio

import pytest

import lastgood
from lastgood.client.files import in_parallel


class Pieces:
    """Work that waits until it is let go; some of it fails then."""

    def __init__(self, **fails: Exception) -> None:
        self.fails = fails
        self.begun: list[str] = []
        self.ended: list[str] = []
        self.go = asyncio.Event()

    async def work(self, name: str) -> None:
        self.begun.append(name)
        if name != "a":
            await self.go.wait()
        if name in self.fails:
            raise self.fails[name]
        self.ended.append(name)


async def test_concurrency_is_limited() -> None:
    pieces = Pieces()
    working = asyncio.ensure_future(in_parallel("bcdef", 2, pieces.work))
    await asyncio.sleep(0.01)
    assert pieces.begun == ["b", "c"]
    pieces.go.set()
    await working
    assert sorted(pieces.ended) == list("bcdef")
    await in_parallel("", 2, pieces.work)


async def test_the_first_failure_cancels_the_others() -> None:
    pieces = Pieces(a=lastgood.NotFound("gone"))
    with pytest.raises(lastgood.NotFound):
        await in_parallel("bac", 2, pieces.work)
    assert pieces.begun == ["b", "a"] and pieces.ended == []


async def test_cancellation_stops_all_work() -> None:
    pieces = Pieces()
    working = asyncio.ensure_future(in_parallel("bcd", 2, pieces.work))
    await asyncio.sleep(0.01)
    working.cancel()
    with pytest.raises(asyncio.CancelledError):
        await working
    assert pieces.ended == [] and pieces.begun == ["b", "c"]

"""Tests the storage of a stream as a sequence of objects."""

import asyncio
import random
from collections.abc import AsyncIterator

import pytest

from lastgood_server.cluster.transfer.frames import PageCodec
from lastgood_server.tools.backups import parts
from lastgood_server.tools.streams.format import DamagedStream, StreamHeader
from lastgood_server.tools.streams.outgoing import ByteCounter, OutgoingStream
from lastgood_server.tools.streams.page_selection import PageSet
from lastgood_server.tools.streams.sinks import ConflictingStream
from tests.unit.tools.streams.memory_repository import Memory
from tests.unit.tools.streams.sample_streams import frames, head, taken


def outgoing(of: StreamHeader) -> OutgoingStream:
    return OutgoingStream(None, None, of, PageSet(), ByteCounter())


@pytest.mark.parametrize("seed", range(20))
async def test_concurrent_uploads_of_different_streams_do_not_mix(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """One is there whole, and the other says why it isn't. Both would have said that they are there."""

    async def encoded(of: OutgoingStream, _codec: PageCodec, first_frame: int) -> AsyncIterator[tuple[int, bytes]]:
        for number, frame in enumerate(frames(of.header)[1:-1]):
            if number >= first_frame:
                yield number, frame

    monkeypatch.setattr(parts, "encoded_frames", encoded)
    monkeypatch.setattr(parts, "PART_FRAMES", 1)
    kept: dict[str, bytes] = {}
    chance = random.Random(seed)
    heads = [head(600, page_size=4096, snapshot=number) for number in (1, 2)]
    assert heads[0].frames > 2
    sent = (parts.put_stream(outgoing(of), Memory(kept, chance), "", PageCodec.RAW) for of in heads)
    told = await asyncio.gather(*sent, return_exceptions=True)
    assert [type(one) for one in told if isinstance(one, BaseException)] == [ConflictingStream]
    there = heads[1 if isinstance(told[0], BaseException) else 0]
    assert taken(b"".join(kept[name] for name in sorted(kept)))[0] == there


async def test_concurrent_uploads_of_the_same_stream_succeed(monkeypatch: pytest.MonkeyPatch) -> None:
    kept: dict[str, bytes] = {}
    same = head(0)
    sent = (parts.put_stream(outgoing(same), Memory(kept, random.Random(1)), "", PageCodec.RAW) for _ in range(2))
    await asyncio.gather(*sent)
    assert b"".join(kept.values()) == b"".join(frames(same))


async def test_reader_detects_a_replaced_stream() -> None:
    """The beginnings of a long chain are read twice, with time in between."""
    objects = Memory({}, random.Random(1))
    first, second = (b"".join(frames(head(1, snapshot=number))) for number in (1, 2))
    await objects.put("part-00000000", first)
    source = await parts.open_parts(objects, "")
    source.drop_cache()
    await objects.put("part-00000000", second)
    with pytest.raises(DamagedStream, match="another stream"):
        await anext(source.items(0))

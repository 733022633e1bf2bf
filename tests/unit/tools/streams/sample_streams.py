"""Builds and decodes sample streams without a cluster."""

import random

from lastgood_server.cluster.transfer.frames import PageCodec
from lastgood_server.tools.streams.format import (
    PageFrame,
    StreamDecoder,
    StreamHeader,
    encode_end,
    encode_pages,
    encode_stream_header,
    split_frames,
    stream_id,
)

POLICY = {"dirty_ratio": 0.15, "ring": 16, "ttl_s": None}


def head(
    pages: int, *, page_size: int = 4096, size: int | None = None, base: bytes | None = None, **more
) -> StreamHeader:
    facts = {
        "space": "room-1",
        "uid": 3,
        "snapshot": 7,
        "label": "v1",
        "lvc": 12,
        "epoch": 4,
        "created": "2026-11-22T10:00:00.000Z",
        "page_size": page_size,
        "size": pages * page_size if size is None else size,
        "root": b"\x11" * 16,
        "base": base,
        "pages": pages,
        "policy": POLICY,
    }
    return StreamHeader(**{**facts, **more})


def frames(of: StreamHeader, seed: int = 1, codec: PageCodec = PageCodec.RAW, gaps: bool = False) -> list[bytes]:
    """Head, frames of pages, end. With `gaps` every third page is left out."""
    chance, identity = random.Random(seed), stream_id(of)
    numbers = [page for page in range(10 * of.pages) if not gaps or page % 3][: of.pages]
    made = [encode_stream_header(of)]
    for number in range(of.frames):
        mine = numbers[number * of.frame_pages : (number + 1) * of.frame_pages]
        runs: list[tuple[int, int]] = []
        for page in mine:
            if runs and sum(runs[-1]) == page:
                runs[-1] = (runs[-1][0], runs[-1][1] + 1)
            else:
                runs.append((page, 1))
        data = b"".join(chance.randbytes(64) * (of.page_size // 64) for _ in mine)
        made.append(encode_pages(identity, number, runs, data, codec))
    return [*made, encode_end(identity, of)]


def taken(raw: bytes) -> list[object]:
    decoder = StreamDecoder()
    return [decoder.take(frame, body) for frame, body in split_frames(raw)]


def pages(raw: bytes) -> dict[int, bytes]:
    found: dict[int, bytes] = {}
    of: StreamHeader | None = None
    for item in taken(raw):
        if isinstance(item, StreamHeader):
            of = item
        if isinstance(item, PageFrame) and of is not None:
            at = 0
            for first, count in item.runs:
                for page in range(first, first + count):
                    found[page] = item.data[at : at + of.page_size]
                    at += of.page_size
    return found

"""Tests the stream format: round trips, detection of corruption, and compatibility with the golden files."""

import random
from pathlib import Path

import pytest

from lastgood_server.cluster.transfer.compression import decompress_body
from lastgood_server.cluster.transfer.frames import InvalidTransferData, PageCodec
from lastgood_server.tools.streams.format import (
    BODY_BYTES_MAX,
    FRAME,
    FRAME_BYTES,
    DamagedStream,
    EndFrame,
    NewerStream,
    PageFrame,
    StreamDecoder,
    StreamHeader,
    TruncatedStream,
    decode_stream_frame_header,
    encode_end,
    encode_pages,
    encode_stream_header,
    split_frames,
    stream_id,
)
from tests.golden_files import assert_golden
from tests.unit.tools.streams.sample_streams import frames, head, pages, taken

GOLDEN = Path(__file__).parents[3] / "golden" / "streams"
WRITTEN = head(4, size=6 * 4096 - 7, base=b"\x22" * 16)


@pytest.mark.parametrize("codec", list(PageCodec))
@pytest.mark.parametrize("page_size", [4096, 65536])
def test_stream_round_trips(codec: PageCodec, page_size: int) -> None:
    of = head(600 if page_size == 4096 else 40, page_size=page_size, size=1200 * page_size)
    raw = b"".join(frames(of, codec=codec, gaps=True))
    items = taken(raw)
    assert items[0] == of
    assert items[-1] == EndFrame(of.root, of.frames, of.pages)
    assert [item.number for item in items if isinstance(item, PageFrame)] == list(range(of.frames))
    assert len(pages(raw)) == of.pages
    assert pages(raw) == pages(b"".join(frames(of, gaps=True)))
    if codec is not PageCodec.RAW:
        assert len(raw) < of.total_bytes / 4


def test_uncompressed_stream_matches_the_golden_file() -> None:
    raw = b"".join(frames(WRITTEN, gaps=True))
    assert (GOLDEN / "raw.lgs").read_bytes() == raw, "written differently now: that needs a new version"


def test_deadline_changes_only_the_header_frame() -> None:
    header = head(1, expires="2026-11-22T10:30:00.000Z")
    encoded_frames = frames(header)
    assert_golden(GOLDEN / "deadline.lgs", b"".join(encoded_frames), level=14)
    assert taken(b"".join(encoded_frames))[0] == header
    assert encoded_frames[1:] == frames(head(1))[1:]
    with pytest.raises(DamagedStream, match="invalid stream header"):
        taken(encode_stream_header(head(1, expires="2026-11-22T10:30:00")))


@pytest.mark.parametrize("name", ["lz4.lgs", "zstd.lgs"])
def test_golden_streams_are_read(name: str) -> None:
    """Packers may pack differently some day; what lies in buckets must still be understood."""
    assert pages((GOLDEN / name).read_bytes()) == pages(b"".join(frames(WRITTEN, gaps=True)))


def test_stream_id_depends_only_on_the_header() -> None:
    assert stream_id(head(5)) == stream_id(head(5))
    assert stream_id(head(5)) != stream_id(head(5, base=b"\x01" * 16))


def test_every_flipped_byte_is_detected() -> None:
    raw = b"".join(frames(head(3), codec=PageCodec.LZ4))
    chance = random.Random(4)
    for at in {*range(FRAME.size), *(chance.randrange(len(raw)) for _ in range(400))}:
        bad = bytearray(raw)
        bad[at] ^= 1 << chance.randrange(8)
        with pytest.raises(DamagedStream):
            taken(bytes(bad))


def test_truncation_is_detected_at_any_offset() -> None:
    made = frames(head(300), codec=PageCodec.LZ4)
    raw = b"".join(made)
    ends = {sum(len(piece) for piece in made[:count]) for count in range(len(made) + 1)}
    for stop in range(0, len(raw), 37):
        decoder = StreamDecoder()
        if stop in ends:
            continue
        with pytest.raises(TruncatedStream):
            for frame, body in split_frames(raw[:stop]):
                decoder.take(frame, body)
        assert not decoder.ended


def test_foreign_or_misplaced_frames_are_rejected() -> None:
    made, other = frames(head(600)), frames(head(600, lvc=13))
    for wrong in (
        [made[0], other[1], *made[2:]],  # from another stream
        [made[0], made[1], made[1]],  # twice
        [made[0], made[1], made[3]],  # one left out
        [made[0], made[2], made[1]],  # swapped
        [*made, made[-1]],  # after the end
        [made[0], made[1], made[-1]],  # ended too soon
        [made[1]],  # without a head
        [made[0], made[0]],
    ):
        with pytest.raises(DamagedStream):
            taken(b"".join(wrong))


def test_resumed_stream_may_omit_leading_frames() -> None:
    of, made = head(600), frames(head(600))
    items = taken(b"".join([made[0], *made[2:]]))
    assert [item.number for item in items if isinstance(item, PageFrame)] == list(range(1, of.frames))


def test_pages_out_of_order_or_bounds_are_refused() -> None:
    of = head(4, size=6 * 4096)
    for runs in ([(3, 1), (0, 3)], [(0, 2), (1, 2)], [(0, 3)], [(0, 5)], [(3, 4)], [(0, 4), (4, 0)]):
        raw = encode_stream_header(of) + encode_pages(stream_id(of), 0, runs, bytes(4 * 4096), PageCodec.LZ4)
        with pytest.raises(DamagedStream):
            taken(raw)


def test_lengths_are_bounded_before_anything_is_read() -> None:
    for changes in ({6: 2**32 - 1}, {7: 2**32 - 1}, {6: FRAME_BYTES + 1}, {5: 257}, {3: 9}, {2: 7}):
        fields = [b"LGSN", 1, 2, 0, 0, 1, 4096, 4108, bytes(16)]
        for at, value in changes.items():
            fields[at - 0] = value
        with pytest.raises(DamagedStream):
            decode_stream_frame_header(FRAME.pack(*fields))
    assert BODY_BYTES_MAX < 2 * FRAME_BYTES


def test_newer_version_is_reported_as_unsupported() -> None:
    raw = bytearray(encode_stream_header(head(1)))
    raw[5] = 3
    with pytest.raises(NewerStream, match="version 3"):
        taken(bytes(raw))


@pytest.mark.parametrize("codec", [PageCodec.LZ4, PageCodec.ZSTD])
def test_decompression_bomb_is_rejected(codec: PageCodec) -> None:
    import lz4.block
    import zstandard

    huge = bytes(64 << 20)
    if codec is PageCodec.LZ4:
        packed = lz4.block.compress(huge, store_size=False)
    else:
        packed = zstandard.ZstdCompressor(level=3).compress(huge)
    with pytest.raises(InvalidTransferData):
        decompress_body(packed, codec, 4096)


def test_invalid_headers_are_rejected() -> None:
    for more in (
        {"page_size": 5000},
        {"root": b"short"},
        {"base": b""},
        {"size": -1},
        {"pages": 10, "size": 4096},
        {"lvc": 2**63},
        {"policy": {"ring": 0.5}},  # was found when all had arrived, by a traceback
    ):
        with pytest.raises(DamagedStream):
            taken(encode_stream_header(head(**{"pages": 1, **more})))


def test_empty_snapshot_round_trips() -> None:
    of = head(0, size=0)
    assert taken(encode_stream_header(of) + encode_end(stream_id(of), of)) == [of, EndFrame(of.root, 0, 0)]
    assert isinstance(taken(encode_stream_header(of))[0], StreamHeader)

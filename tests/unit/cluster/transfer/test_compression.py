"""Compressed bodies round-trip, and malformed or oversized ones are rejected."""

import random
import tracemalloc

import pytest
import zstandard
from hypothesis import given, settings
from hypothesis import strategies as st

from lastgood_server.cluster.transfer.compression import compress_body, decompress_body
from lastgood_server.cluster.transfer.frames import BASELINE_FRAME_BYTES, InvalidTransferData, PageCodec

PACKED = [PageCodec.LZ4, PageCodec.ZSTD]


@settings(max_examples=60)
@given(st.sampled_from(list(PageCodec)), st.binary(max_size=300), st.integers(1, 40))
def test_compression_round_trips(codec, piece, times):
    raw = piece * times
    used, packed = compress_body(raw, codec)
    assert used in (codec, PageCodec.RAW) and len(packed) <= len(raw)
    assert decompress_body(bytes(packed), used, len(raw)) == raw


@pytest.mark.parametrize("codec", PACKED)
def test_incompressible_data_is_sent_raw(codec):
    raw = random.Random(1).randbytes(BASELINE_FRAME_BYTES)
    used, packed = compress_body(raw, codec)
    assert used is PageCodec.RAW and packed is raw


@pytest.mark.parametrize("codec", list(PageCodec))
@settings(max_examples=150)
@given(st.binary(max_size=200), st.integers(0, 5000))
def test_random_bytes_yield_the_expected_size_or_are_rejected(codec, body, raw_bytes):
    try:
        assert len(decompress_body(body, codec, raw_bytes)) == raw_bytes
    except InvalidTransferData:
        pass


@pytest.mark.parametrize("codec", PACKED)
@pytest.mark.parametrize("wrong_by", [-4096, -1, 1, 4096])
def test_unexpected_decompressed_size_is_rejected(codec, wrong_by):
    _, packed = compress_body(bytes(BASELINE_FRAME_BYTES), codec)
    with pytest.raises(InvalidTransferData):
        decompress_body(bytes(packed), codec, BASELINE_FRAME_BYTES + wrong_by)


def test_decompression_bomb_is_rejected_without_allocating_it():
    bomb = zstandard.ZstdCompressor(level=1).compress(bytes(256 << 20))
    nameless = zstandard.ZstdCompressor(level=1, write_content_size=False).compress(bytes(8 << 20))
    _, small = compress_body(bytes(4096), PageCodec.LZ4)
    huge = b"\x1f\x00\x01\x00" + b"\xff" * 60_000 + b"\x00"  # an LZ4 block: one byte, repeated 15 million times
    tracemalloc.start()
    try:
        for body, codec in (
            (bomb, PageCodec.ZSTD),
            (nameless, PageCodec.ZSTD),
            (huge, PageCodec.LZ4),
            (bytes(small), PageCodec.LZ4),
        ):
            with pytest.raises(InvalidTransferData):
                decompress_body(body, codec, 2048)
        assert tracemalloc.get_traced_memory()[1] < 1 << 20
    finally:
        tracemalloc.stop()


def frame_of_window(exponent):
    """A Zstandard frame of 4096 equal bytes that wants a window of 2 ** (10 + exponent) bytes."""
    block = (4096 << 3 | 1 << 1 | 1).to_bytes(3, "little") + b"x"  # the last one; one byte, repeated
    return b"\x28\xb5\x2f\xfd\x80" + bytes([exponent << 3]) + (4096).to_bytes(4, "little") + block


def test_oversized_zstd_window_is_rejected():
    assert decompress_body(frame_of_window(10), PageCodec.ZSTD, 4096) == b"x" * 4096
    with pytest.raises(InvalidTransferData):
        decompress_body(frame_of_window(11), PageCodec.ZSTD, 4096)


def test_trailing_bytes_after_a_zstd_frame_are_rejected():
    _, packed = compress_body(bytes(BASELINE_FRAME_BYTES), PageCodec.ZSTD)
    for more in (b"\0", bytes(packed)):
        with pytest.raises(InvalidTransferData):
            decompress_body(bytes(packed) + more, PageCodec.ZSTD, BASELINE_FRAME_BYTES)

"""The formats of snapshot transfers match the golden files in tests/golden/transfer (docs/internals/format.md)."""

from pathlib import Path

import msgspec
import numpy as np

from lastgood_server.chaos.sim.disk import SimDisk
from lastgood_server.cluster.transfer import frames
from lastgood_server.cluster.transfer.frames import (
    FrameKind,
    GetManifest,
    ReceiverProgress,
    RefusedBody,
    TransferHello,
    Welcome,
)
from lastgood_server.cluster.transfer.leaf_entries import decode_leaves, encode_leaf
from lastgood_server.cluster.transfer.manifest import (
    CHUNK_ROW,
    LEAF_ROW,
    build_manifest,
    decode_manifest,
    encode_manifest,
)
from lastgood_server.cluster.transfer.progress_file import ProgressFile, ProgressRecord, SlotPlan, encode_plan, spans_of
from lastgood_server.cluster.transfer.undo_refs import encode_refs
from tests.golden_files import assert_golden
from tests.unit.cluster.transfer.columns import Columns

# Nodes of release 0.2 tell more, which says nothing to this one.
OLDER_TELL = {"total_bytes": 1 << 30, "done_bytes": 4096, "link": "limited", "limit_bytes_per_s": 1_000_000}
GOLDEN = Path(__file__).parents[3] / "golden" / "transfer"


def every_frame() -> bytes:
    leaf_ids = np.array([0, 7])
    return b"".join(
        (
            frames.encode_control(FrameKind.HELLO, TransferHello("c", "n2", "t1", "install")),
            frames.encode_control(FrameKind.WELCOME, Welcome("n1")),
            frames.encode_control(FrameKind.GET_MANIFEST, GetManifest(70_000, bytes(range(16)))),
            frames.encode_frame(FrameKind.MANIFEST, 0, frames.encode_manifest_part(100, 40, b"part")),
            frames.encode_frame(FrameKind.GET_LEAVES, 1, frames.encode_leaf_requests(leaf_ids, np.array([0, 70_000]))),
            frames.encode_frame(FrameKind.LEAVES, 1, b"entries"),
            frames.encode_frame(FrameKind.GET_CHUNKS, 2, frames.encode_chunk_requests(np.array([5]))),
            frames.encode_frame(FrameKind.CHUNKS, 2, b"packed", frames.PageCodec.LZ4),
            frames.encode_frame(FrameKind.PING, 0),
            frames.encode_frame(FrameKind.WAIT, 0),
            frames.encode_frame(FrameKind.BYE, 0),
            frames.encode_control(FrameKind.REFUSED, RefusedBody("gone", "restarted"), 3),
            frames.encode_control(FrameKind.TELL, ReceiverProgress(1 << 30, 4096)),
        )
    )


def page_frames() -> bytes:
    """What is said about pages: two asked for, the second one is here."""
    digests = np.arange(32, dtype=np.uint8).reshape(2, 16)
    body = b"b" * 8192 + frames.encode_bitmap(np.array([False, True]))
    raw = encode_refs(b"head" + bytes(4096) + b"tail", 4096, [4]) + encode_refs(b"small", 4096, [])
    refs = frames.encode_refs_body(len(raw), raw)
    return b"".join(
        (
            # The frozen file begins with two kinds that are no longer used.
            frames.encode_frame(19, 0, msgspec.msgpack.encode({"index": 70_000, "have": bytes(range(16))})),
            frames.encode_frame(20, 0, msgspec.msgpack.encode({"index": 69_990})),
            frames.encode_frame(
                FrameKind.GET_PAGES, 3, frames.encode_page_requests(8192, digests), frames.PageCodec.LZ4
            ),
            frames.encode_frame(FrameKind.PAGES, 3, body),
            frames.encode_frame(FrameKind.GET_REFS, 4, frames.encode_chunk_requests(np.array([5, 6]))),
            frames.encode_frame(FrameKind.REFS, 4, refs, frames.PageCodec.RAW),
        )
    )


def repair_frames() -> bytes:
    wants = np.zeros(3, frames.REPAIR_REQUEST_ROW)
    wants["digest"], wants["uid"] = np.arange(16), [3, 0, 70_000]
    wants["page"], wants["version"] = [9, 0, 1 << 20], [12, 0, 70_001]
    return frames.encode_frame(
        FrameKind.FIND_PAGES, 1, frames.encode_repair_requests(4096, wants)
    ) + frames.encode_frame(FrameKind.FOUND_PAGES, 1, frames.encode_found_pages([b"a" * 4096, None, b"b" * 4096]))


def codec_frames() -> bytes:
    place = frames.encode_page_requests(4096, np.arange(16, dtype=np.uint8).reshape(1, 16))
    return b"".join(
        (
            frames.encode_control(FrameKind.WELCOME, Welcome("n1", ("raw", "lz4", "zstd"))),
            frames.encode_frame(
                FrameKind.GET_CHUNKS, 4, frames.encode_chunk_requests(np.array([5])), frames.PageCodec.ZSTD
            ),
            frames.encode_frame(FrameKind.GET_PAGES, 5, place, frames.PageCodec.ZSTD),
            frames.encode_frame(FrameKind.PAGES, 5, b"packed", frames.PageCodec.ZSTD),
            frames.encode_frame(FrameKind.TELL, 0, msgspec.msgpack.encode(OLDER_TELL)),
        )
    )


def entries():
    made = Columns.of()
    for position in (0, 1, 255):
        made.present[position] = True
        made.versions[position] = 1000 + position
        made.marks[position] = position + 1
        made.digests[position] = position
    made.versions[9] = 77  # absent, changed once
    return made.entries()


def manifest():
    leaves = np.zeros(2, LEAF_ROW)
    leaves["digest"], leaves["meta"] = 1, 2
    leaves["uid"], leaves["leaf_no"] = [3, 70_000], [0, 9]
    leaves["page_shift"], leaves["pages"] = [12, 16], [256, 1]
    chunks = np.zeros(2, CHUNK_ROW)
    chunks["digest"], chunks["raw_bytes"], chunks["purpose"] = 5, [262_144, 10], [0, 1]
    return build_manifest(
        index=80_000, term=7, prev_index=79_999, prev_term=6, content=b"c" * 16, leaves=leaves, chunks=chunks
    )


class FixedSalt(SimDisk):
    def entropy(self, nbytes: int) -> bytes:
        return b"\x11\x22\x33\x44\x55\x66\x77\x88"[:nbytes]


def progress() -> bytes:
    disk = FixedSalt()
    disk.makedirs("/t")
    file = ProgressFile(disk, "/t")
    file.open()
    file.append(ProgressRecord.NAME, b"t1")
    file.append(ProgressRecord.MANIFEST, encode_manifest(manifest()))
    file.append(ProgressRecord.LEAF, b"d" * 16, b"m" * 16, encode_leaf(0, entries()))
    file.append(ProgressRecord.CHUNK, b"d" * 16, b"raw")
    slots, digests = np.array([5, 6, 70_000], np.uint32), np.full((3, 16), 9, np.uint8)
    file.append(ProgressRecord.PLAN, encode_plan(SlotPlan(4096, slots, digests)))
    file.append(ProgressRecord.DURABLE, (4096).to_bytes(4, "big"), spans_of(np.array([0, 2])).tobytes())
    file.close()
    opened = disk.open("/t/transfer-in")
    return opened.pread(opened.size(), 0)


def test_frames_match_golden_files():
    assert_golden(GOLDEN / "frames.bin", every_frame())
    assert_golden(GOLDEN / "page-frames.bin", page_frames())
    assert_golden(GOLDEN / "repair-frames.bin", repair_frames())
    assert_golden(GOLDEN / "codec-frames.bin", codec_frames())


def test_progress_report_of_an_older_release_is_decoded():
    body = msgspec.msgpack.encode(OLDER_TELL)
    assert frames.decode_control(FrameKind.TELL, body) == ReceiverProgress(1 << 30, 4096)


def test_welcome_without_codecs_defaults_to_raw_and_lz4():
    old = frames.encode_control(FrameKind.WELCOME, Welcome("n1"))
    assert old in (GOLDEN / "frames.bin").read_bytes()  # as it was before there was a third
    assert frames.decode_control(FrameKind.WELCOME, old[frames.HEADER.size :]).codecs == ("raw", "lz4")


def test_manifest_matches_golden_file():
    raw = encode_manifest(manifest())
    assert_golden(GOLDEN / "manifest.bin", raw)
    assert decode_manifest((GOLDEN / "manifest.bin").read_bytes()).digest == manifest().digest


def test_leaf_entries_match_golden_file():
    raw = encode_leaf(7, entries(), compress=False) + encode_leaf(8, entries(), since=1000)
    assert_golden(GOLDEN / "leaf-entries.bin", raw)
    assert [leaf_id for leaf_id, *_ in decode_leaves((GOLDEN / "leaf-entries.bin").read_bytes())] == [7, 8]


def test_progress_file_matches_golden_file():
    assert_golden(GOLDEN / "progress.bin", progress())

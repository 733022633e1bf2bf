"""Frames, manifests, leaf entries and the progress file round-trip, and corrupt or unexpected input is rejected."""

from types import SimpleNamespace

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from lastgood_server.cluster.transfer import frames
from lastgood_server.cluster.transfer.digest_index import DigestIndex, first_occurrences
from lastgood_server.cluster.transfer.frames import (
    FrameKind,
    GetManifest,
    InvalidTransferData,
    PageCodec,
    ReceiverProgress,
    RefusedBody,
    TransferHello,
    Welcome,
)
from lastgood_server.cluster.transfer.leaf_entries import LeafEntries, decode_leaves, encode_leaf, merge
from lastgood_server.cluster.transfer.manifest import (
    CHUNK_ROW,
    LEAF_ROW,
    build_manifest,
    decode_manifest,
    encode_manifest,
)
from lastgood_server.cluster.transfer.pins import PinnedTransfer
from lastgood_server.cluster.transfer.progress_file import ProgressFile, ProgressRecord, spans_of
from lastgood_server.cluster.transfer.session import ServingSession
from lastgood_server.node.pages.digest import page_digest
from lastgood_server.wal.disk import RealDisk
from tests.unit.cluster.transfer.columns import Columns


def entries(seed, present=100):
    """At any positions, or as in most leaves at the first ones."""
    rng = np.random.default_rng(seed)
    made = Columns.of()
    at = rng.choice(256, present, replace=False) if seed % 3 else np.arange(present)
    made.present[at] = True
    made.versions[at] = rng.integers(1, 2**40, present)
    made.marks[at] = rng.integers(0, 9, present)
    made.digests[at] = rng.integers(0, 256, (present, 16))
    made.versions[rng.integers(0, 256, 5 * (seed % 2))] = 77  # absent pages can have a version
    return made


def same(left: LeafEntries, right: LeafEntries) -> bool:
    return left.padded() == right.padded()


@pytest.mark.parametrize(
    ("kind", "body"),
    [
        (FrameKind.HELLO, TransferHello("c", "n1", "t", "install")),
        (FrameKind.WELCOME, Welcome("n2")),
        (FrameKind.GET_MANIFEST, GetManifest(7, b"x" * 16)),
        (FrameKind.REFUSED, RefusedBody("gone", "…")),
        (FrameKind.TELL, ReceiverProgress(10, 3)),
    ],
)
def test_control_frames_round_trip_and_reject_flipped_bits(kind, body):
    raw = frames.encode_control(kind, body, 5)
    header = frames.decode_header(raw[: frames.HEADER.size])
    frames.check_body(header, raw[frames.HEADER.size :])
    assert (header.kind, header.request) == (kind, 5)
    assert frames.decode_control(kind, raw[frames.HEADER.size :]) == body
    for at in range(len(raw)):
        for bit in (1, 128):
            bad = bytearray(raw)
            bad[at] ^= bit
            with pytest.raises(InvalidTransferData):
                frames.check_body(frames.decode_header(bad[: frames.HEADER.size]), bad[frames.HEADER.size :])


@settings(max_examples=200)
@given(st.binary(max_size=300))
def test_decoders_raise_only_protocol_errors_on_random_bytes(raw):
    decoders = [
        lambda: frames.decode_header(raw.ljust(24, b"\0")),
        lambda: frames.decode_manifest_part(raw),
        lambda: frames.decode_page_requests(raw),
        lambda: frames.split_pages(memoryview(raw), 9),
        lambda: frames.decode_leaf_requests(raw),
        lambda: frames.decode_chunk_requests(raw),
        lambda: frames.decode_repair_requests(raw),
        lambda: frames.decode_found_pages(raw, 3, 16),
        lambda: decode_leaves(raw),
        lambda: decode_manifest(raw),
        *(lambda kind=kind: frames.decode_control(kind, raw) for kind in frames.CONTROL_BODY_TYPES),
    ]
    for decode in decoders:
        try:
            decode()
        except InvalidTransferData:
            pass


@settings(max_examples=40)
@given(st.integers(0, 10**6), st.integers(0, 256), st.booleans())
def test_leaf_entries_round_trip(seed, present, compress):
    made = (columns := entries(seed, present)).entries()
    ((leaf_id, _, read, _),) = decode_leaves(encode_leaf(9, made, compress=compress))
    assert leaf_id == 9 and same(read, made) and read.meta_digest() == made.meta_digest()
    assert encode_leaf(9, read, compress=compress) == encode_leaf(9, made, compress=compress)
    assert read.present_digests() == columns.digests[columns.present].tobytes()
    columns.digests[~columns.present] = list(page_digest(bytes(4096)))
    assert read.page_digests(4096) == columns.digests.tobytes()


@settings(max_examples=40)
@given(st.integers(0, 10**6), st.integers(1, 100), st.lists(st.integers(0, 255), unique=True, max_size=40))
def test_entries_above_a_version_complete_an_older_leaf(seed, since, changed):
    old = entries(seed)
    old.versions[:] = np.minimum(old.versions, since)
    new = Columns.of(old.entries())
    for position in changed:
        new.present[position] = position % 3 > 0
        new.versions[position] = since + 1 + position
        new.digests[position] = position if position % 3 else 0
    ((_, at, read, _),) = decode_leaves(encode_leaf(1, new.entries(), since=since))
    assert same(merge(old.entries(), at, read), new.entries())
    assert list(at) == sorted(changed)


def test_manifest_round_trips_and_rejects_flipped_bits():
    leaves = np.zeros(3, LEAF_ROW)
    leaves["page_shift"], leaves["pages"] = 12, 256
    chunks = np.zeros(2, CHUNK_ROW)
    chunks["raw_bytes"] = 1000
    made = build_manifest(index=9, term=2, prev_index=8, prev_term=1, content=bytes(16), leaves=leaves, chunks=chunks)
    raw = encode_manifest(made)
    read = decode_manifest(raw)
    assert (read.index, read.term, read.prev_index, read.prev_term, read.digest) == (9, 2, 8, 1, made.digest)
    assert np.array_equal(read.leaves, leaves) and np.array_equal(read.chunks, chunks)
    for at in range(len(raw)):
        bad = bytearray(raw)
        bad[at] ^= 4
        with pytest.raises(InvalidTransferData):
            decode_manifest(bytes(bad))


def test_progress_file_loses_only_its_incomplete_tail(tmp_path):
    file = ProgressFile(RealDisk(), str(tmp_path))
    assert file.open() == []
    payloads = [b"one", b"two" * 100, b"three"]
    for payload in payloads:
        file.append(ProgressRecord.NAME, payload[:2], payload[2:])
    file.sync()
    file.close()
    whole = (tmp_path / "transfer-in").read_bytes()
    for cut in range(len(whole) - 36, len(whole)):
        (tmp_path / "transfer-in").write_bytes(whole[:cut])
        again = ProgressFile(RealDisk(), str(tmp_path))
        assert [bytes(record.payload) for record in again.open()] == payloads[:2]
        again.append(ProgressRecord.NAME, b"four")
        again.close()
        assert [bytes(record.payload) for record in again.open()] == [*payloads[:2], b"four"]
        again.close()
    again.remove()
    assert not again.exists


@given(st.lists(st.integers(0, 300), unique=True))
def test_spans_cover_exactly_the_ordinals(ordinals):
    covered = [
        number for start, stop in spans_of(np.array(ordinals, np.int64)).tolist() for number in range(start, stop)
    ]
    assert covered == sorted(ordinals)


@settings(max_examples=60)
@given(st.lists(st.integers(0, 20), max_size=40), st.lists(st.integers(0, 30), max_size=40))
def test_digest_index_agrees_with_a_dict(held, asked):
    """Digests that share their first half on purpose are told apart."""

    def digests(numbers):
        rows = [bytes(8) + bytes([n] * 8) if n % 2 else bytes([n] * 16) for n in numbers]
        return np.frombuffer(b"".join(rows), np.uint8).reshape(-1, 16)

    slots = np.arange(1, len(held) + 1, dtype=np.uint32)
    twin = {}
    for number, slot in zip(held, slots.tolist(), strict=True):
        twin.setdefault(number, slot)
    found = DigestIndex(digests(held), slots).find(digests(asked))
    assert found.tolist() == [twin.get(number, 0) for number in asked]
    assert first_occurrences(digests(held)).tolist() == [slot - 1 for slot in twin.values()]


def header(kind, request=1, codec=PageCodec.RAW):
    return frames.Header(kind, codec, request, 0, 0)


class Wire:
    """What a session says."""

    def __init__(self):
        self.said = []

    def certificate_names(self):
        return None

    def send(self, frame):
        self.said.append(frame)


def greet(cluster="c"):
    server = SimpleNamespace(cluster_id="c", node="n", record_hello=lambda wire: None, pins=SimpleNamespace(now=float))
    session = ServingSession(server, Wire())
    hello = TransferHello(cluster, "n", "t", "p")
    session.handle_frame(header(FrameKind.HELLO), frames._encode(hello))
    return session


def test_sender_requires_a_hello_from_its_own_cluster():
    for kind in FrameKind:
        if kind is not FrameKind.HELLO:
            with pytest.raises(InvalidTransferData, match="before a hello"):
                ServingSession(None, Wire()).handle_frame(header(kind), b"")
    with pytest.raises(InvalidTransferData, match="cluster 'other', this is 'c'"):
        greet("other")


def serving(leaf_count=2):
    leaves = np.zeros(leaf_count, LEAF_ROW)
    leaves["page_shift"] = [12, 13][:leaf_count]
    made = build_manifest(
        index=9, term=2, prev_index=8, prev_term=1, content=bytes(16), leaves=leaves, chunks=np.zeros(1, CHUNK_ROW)
    )
    session = greet()
    session.transfer = PinnedTransfer(None, SimpleNamespace(manifest=made))
    return session


@pytest.mark.parametrize(
    ("kind", "body"),
    [
        (FrameKind.GET_PAGES, frames.encode_page_requests(2048, np.zeros((1, 16), np.uint8))),  # no such page size
        (FrameKind.GET_PAGES, frames.encode_page_requests(4096, np.zeros((129, 16), np.uint8))),  # more than a frame
        (FrameKind.GET_PAGES, frames.encode_page_requests(4096, np.zeros((2, 16), np.uint8))[:-1]),
        (FrameKind.GET_PAGES, frames.encode_page_requests(4096, np.zeros((0, 16), np.uint8))),
        (FrameKind.GET_PAGES, b""),
        (FrameKind.GET_LEAVES, frames.encode_leaf_requests(np.array([5]), np.array([0]))),
        (FrameKind.GET_CHUNKS, frames.encode_chunk_requests(np.array([1]))),
        (FrameKind.GET_CHUNKS, b"123"),
        (FrameKind.HELLO, b""),
        (FrameKind.PAGES, b""),
        (FrameKind.GET_MANIFEST, b"\xc1"),
    ],
)
def test_sender_rejects_invalid_requests(kind, body):
    with pytest.raises(InvalidTransferData):
        serving().handle_frame(header(kind), body)


@given(st.lists(st.booleans(), min_size=1, max_size=64), st.binary(max_size=40))
def test_page_bitmap_round_trips(here, pages):
    body = pages + frames.encode_bitmap(np.array(here))
    found, rest = frames.split_pages(memoryview(body), len(here))
    assert (found.tolist(), bytes(rest)) == (here, pages)


def test_invalid_page_bitmap_is_rejected():
    with pytest.raises(InvalidTransferData):
        frames.split_pages(memoryview(b"\x08"), 3)
    with pytest.raises(InvalidTransferData):
        frames.split_pages(memoryview(b""), 1)


def test_nothing_is_sent_before_a_manifest_was_chosen():
    with pytest.raises(InvalidTransferData, match="before a manifest was chosen"):
        greet().handle_frame(header(FrameKind.GET_LEAVES), frames.encode_leaf_requests(np.array([0]), np.array([0])))


def test_deeply_nested_hello_is_rejected():
    with pytest.raises(frames.InvalidTransferData):
        frames.decode_control(frames.FrameKind.HELLO, b"\x81\xa1x" + b"\x91" * 60_000 + b"\xc0")

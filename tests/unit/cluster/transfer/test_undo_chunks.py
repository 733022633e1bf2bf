"""Undo chunks keep their boundaries as a window moves, and can be rebuilt from digests and local pages."""

import random
from types import SimpleNamespace

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from lastgood_server.cluster.transfer.frames import InvalidTransferData
from lastgood_server.cluster.transfer.manifest import CHUNK_BYTES, chunk_digest
from lastgood_server.cluster.transfer.undo_chunks import RECORDS_PER_GROUP, read_chunks, undo_chunks
from lastgood_server.cluster.transfer.undo_refs import decode_refs, encode_refs
from lastgood_server.node.log.commands import CreateSpaceOp, Tx
from lastgood_server.node.pages.digest import page_digest
from lastgood_server.node.state.image import SpaceImage, WindowImage
from lastgood_server.wal.checks import invariant
from tests.unit.node.durable import DurableNode

PAGE = 4096


def window_of(lengths, first_lvc, seed=1):
    """A frozen state of one space whose records are random bytes, told apart by their LVC; and how to read them."""
    records = {first_lvc + at: random.Random(seed + first_lvc + at).randbytes(n) for at, n in enumerate(lengths)}
    numbers = np.array(list(records), np.uint64)
    zeros = np.zeros(len(lengths), np.uint64)
    columns = (
        zeros.tobytes(),
        numbers.tobytes(),
        np.zeros(len(lengths), np.uint32).tobytes(),
        np.array(lengths, np.uint32).tobytes(),
        *(column.tobytes() for column in (zeros, zeros, zeros.astype(np.uint32))),
    )
    window = WindowImage(first_lvc, len(lengths), first_lvc, columns, {})
    space = SpaceImage(SimpleNamespace(page_size=1 << 20), {}, (), window)
    frozen = SimpleNamespace(spaces={7: space}, blobs={lvc: [(lvc, len(raw))] for lvc, raw in records.items()})
    return frozen, lambda wanted: {number: records[number] for number, _ in wanted}, records


@settings(max_examples=20)
@given(st.lists(st.integers(1, 30_000), min_size=1, max_size=200), st.integers(1, 500), st.data())
def test_inner_chunks_stay_the_same_when_the_window_moves(lengths, first_lvc, data):
    frozen, read, records = window_of(lengths, first_lvc)
    chunks = list(undo_chunks(frozen, [7], read))
    assert b"".join(chunk.raw for chunk in chunks) == b"".join(records[lvc] for lvc in sorted(records))
    assert all(0 < len(chunk.raw) <= CHUNK_BYTES for chunk in chunks)

    def parts(wanted):
        return [records[lvc][start : start + nbytes] for lvc, start, nbytes in wanted]

    assert read_chunks(frozen, parts, [chunk.location for chunk in chunks]) == [chunk.raw for chunk in chunks]
    dropped = data.draw(st.integers(0, len(lengths) - 1))
    later, read_later, _ = window_of([*lengths[dropped:], 500, 500], first_lvc + dropped)
    held = {chunk_digest(chunk.raw) for chunk in chunks}
    for chunk in undo_chunks(later, [7], read_later):
        place = chunk.location
        touched = place.first_lvc % RECORDS_PER_GROUP or place.stop_lvc > first_lvc + len(lengths)
        if not touched and place.stop_lvc % RECORDS_PER_GROUP == 0:
            assert chunk_digest(chunk.raw) in held


def test_whole_pages_within_before_images_are_located(tmp_path):
    """Those of a real node: single pages, parts of pages, runs that begin and end within a page."""
    rng = random.Random(2)
    node = DurableNode(str(tmp_path), [])
    node.apply(CreateSpaceOp("s"), now_ms=1)
    node.apply(Tx("s", [(0, memoryview(rng.randbytes(64 * PAGE)))]), now_ms=1)
    before = {number: page_of(node, number) for number in range(64)}
    for offset, nbytes in ((3 * PAGE, PAGE), (5 * PAGE + 7, 100), (9 * PAGE + 1, 4 * PAGE), (20 * PAGE, 3 * PAGE)):
        node.apply(Tx("s", [(offset, memoryview(rng.randbytes(nbytes)))]), now_ms=2)
    log = node.machine.registry.undo_index.log
    frozen = node.machine.freeze(whole=True)
    chunks = list(
        undo_chunks(
            frozen,
            frozen.spaces,
            lambda wanted: {n: b"".join(log.read(at) for at, _ in pieces) for n, pieces in wanted},
        )
    )
    found = [page_digest(memoryview(c.raw)[at : at + PAGE]) for c in chunks for at in c.page_offsets]
    whole = [3, 10, 11, 12, 20, 21, 22]
    assert found == [page_digest(before[number]) for number in whole]


def page_of(node, number):
    space = next(iter(node.machine.registry.by_uid.values()))
    slot = space.table.leaves[number // 256].slot_of[number % 256]
    return bytes(space.table.heap.page(slot))


def stored(pages):
    """A place to find pages in."""
    index = {page_digest(page): memoryview(page) for page in pages}

    def find(page_size, digests):
        invariant(page_size == PAGE, "one page size")
        found = [index.get(digest.tobytes()) for digest in digests]
        return None if None in found else found

    return find


@settings(max_examples=50)
@given(st.lists(st.tuples(st.integers(0, 50), st.booleans()), max_size=6), st.integers(0, 9), st.data())
def test_chunk_is_restored_from_references_to_local_pages(parts, tail, data):
    rng = random.Random(3)
    raw, offsets, pages = b"", [], []
    for literal, page in parts:
        raw += rng.randbytes(literal)
        if page:
            offsets.append(len(raw))
            pages.append(rng.randbytes(PAGE))
            raw += pages[-1]
    raw += rng.randbytes(tail)
    body = encode_refs(raw, PAGE, offsets) * 2
    assert decode_refs(memoryview(body), [len(raw)] * 2, stored(pages)) == [raw, raw]
    if pages:
        assert decode_refs(memoryview(body), [len(raw)] * 2, stored(pages[1:])) == [None, None]
        assert len(body) < 2 * (len(raw) - len(pages) * (PAGE - 28) + 28)


@settings(max_examples=200)
@given(st.binary(max_size=120), st.lists(st.integers(0, 9000), max_size=3))
def test_random_bytes_yield_the_expected_sizes_or_are_rejected(body, sizes):
    try:
        found = decode_refs(
            memoryview(body), sizes, lambda page_size, digests: [memoryview(bytes(page_size))] * len(digests)
        )
    except InvalidTransferData:
        return
    assert [len(chunk) for chunk in found] == sizes


def test_references_with_a_wrong_size_are_rejected():
    body = encode_refs(b"x" * 100 + bytes(PAGE), PAGE, [100])
    for wrong in (body[:-1], body + b"\0", body[:3]):
        with pytest.raises(InvalidTransferData):
            decode_refs(memoryview(wrong), [100 + PAGE], stored([bytes(PAGE)]))
    with pytest.raises(InvalidTransferData):
        decode_refs(memoryview(body), [100], stored([bytes(PAGE)]))

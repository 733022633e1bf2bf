"""States in cells read back exactly after any edits, and a save writes little more than what changed."""

import random
from pathlib import Path
from zlib import crc32

from hypothesis import given
from hypothesis import strategies as st

from lastgood.encoding.layout.placing import payload_from_pages
from tests.unit.sdk.encoding.layout.placed_space import PAGE, Space

GOLDEN = Path(__file__).parents[4] / "golden" / "sdk" / "state-cells.bin"


def filler(rng: random.Random, kind: str, nbytes: int) -> bytes:
    """Repetitive data makes cells match in the wrong places."""
    if kind == "random":
        return rng.randbytes(nbytes)
    words = [bytes(7)] if kind == "zeros" else [b'{"gold":%d,"team":"red"},' % gold for gold in range(3)]
    return b"".join(rng.choices(words, k=nbytes // 7 + 1))[:nbytes]


lengths = st.sampled_from([0, 0, 1, 2, 30, 223, 224, 256, 257, 700, 3_000, 30_000])
edits = st.tuples(st.floats(0, 1), st.booleans(), lengths, lengths, st.booleans())


@given(
    st.sampled_from(["random", "zeros", "words"]),
    st.sampled_from([4_000, 5_000, 20_000, 70_000, 140_000, 260_000]),
    st.lists(st.tuples(st.lists(edits, max_size=6), st.none() | st.binary(max_size=400)), max_size=12),
)
def test_any_sequence_of_edits_is_read_back(kind, nbytes, saves):
    rng, space = random.Random(nbytes), Space()
    payload = bytearray(filler(rng, kind, nbytes))
    space.save(bytes(payload))
    for changes, note in saves:
        for share, at_border, removed_bytes, inserted_bytes, moves in changes:
            start = int(share * len(payload))
            start -= start % 224 * at_border
            removed = payload[start : start + removed_bytes]
            payload[start : start + removed_bytes] = filler(rng, kind, inserted_bytes)
            payload += removed * moves
        space.save(bytes(payload), note)
        if space.placed.cell_bytes:
            assert space.spare_bytes() <= {0}
            view = memoryview(bytes(space.content))
            assert payload_from_pages([view[at : at + PAGE] for at in range(0, len(view), PAGE)], crc32) == payload


def test_large_block_that_moves_does_not_rewrite_the_rest():
    rng, space = random.Random(1), Space()
    payload = rng.randbytes(100_000)
    space.save(payload)
    assert space.save(rng.randbytes(5_000) + payload[:-5_000]) <= 20_000


def test_unchanged_state_writes_nothing():
    payload, space = random.Random(1).randbytes(20_000), Space()
    space.save(payload)
    assert space.save(payload) == 0


def test_cell_layout_matches_golden_file():
    """docs/internals/format.md, "State"."""
    payload, space = random.Random(1).randbytes(4_500), Space()
    space.save(payload)
    payload = payload[:500] + b"new" * 100 + payload[500:]
    space.save(payload)
    space.save(payload[:2_000] + payload[2_600:])
    assert bytes(space.content) == GOLDEN.read_bytes()

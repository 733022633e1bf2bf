"""States in cells read back exactly after any edits, and a save writes little more than what changed."""

from __future__ import annotations

import random
from itertools import pairwise
from pathlib import Path
from zlib import crc32

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from lastgood.memento import placing
from lastgood.memento.frame import Kind, Memento
from lastgood.memento.placing import payload_in, place, read_placed
from lastgood_server.chaos.game_day.game import Game

PAGE = 4096
GOLDEN = Path(__file__).parents[3] / "golden" / "sdk" / "state-cells.bin"
ENCODINGS = [msgspec.json.encode, msgspec.msgpack.encode]


class Space:
    """Applies the writes of `place` as a node does, and checks the result of each save."""

    def __init__(self, **options) -> None:
        self.content, self.placed, self.options = bytearray(), None, options

    def save(self, payload: bytes, note: bytes | None = None) -> int:
        """Returns the number of bytes that the undo log needs for the writes."""
        memento = Memento(kind=Kind.STRUCT, schema="game", version=1, fingerprint=bytes(16), payload=payload)
        placed, writes = place(memento, PAGE, self.placed, note, **self.options)
        self.content = content = self.content[: placed.size].ljust(placed.size, b"\0")
        for offset, data in writes:
            assert data and offset + len(data) <= placed.size
            content[offset : offset + len(data)] = data
        self.placed = read_placed(bytes(content))
        assert self.placed == placed and placed.memento == memento
        if len(payload) <= placing.CELLS_PAYLOAD_BYTES_MAX:
            assert placed.size <= len(payload) * 1.5 + PAGE
        return sum(24 + len(data) for _, data in writes)

    def spare_bytes(self) -> set[int]:
        spans = [(0, len(self.placed.header)), *sorted(self.placed.runs), (len(self.content), 0)]
        return {byte for (start, length), (stop, _) in pairwise(spans) for byte in self.content[start + length : stop]}


def filler(rng: random.Random, kind: str, nbytes: int) -> bytes:
    """Repetitive data makes cells match in the wrong places."""
    if kind == "random":
        return rng.randbytes(nbytes)
    words = [bytes(7)] if kind == "zeros" else [b'{"gold":%d,"team":"red"},' % gold for gold in range(3)]
    return b"".join(rng.choices(words, k=nbytes // 7 + 1))[:nbytes]


lengths = st.sampled_from([0, 0, 1, 2, 30, 223, 224, 256, 257, 700, 3_000, 30_000])
edits = st.tuples(st.floats(0, 1), st.booleans(), lengths, lengths, st.booleans())


@pytest.mark.promise(of="durability")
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
            assert payload_in([view[at : at + PAGE] for at in range(0, len(view), PAGE)], crc32) == payload


@pytest.mark.parametrize("encode", ENCODINGS)
@pytest.mark.parametrize(
    ("nbytes", "saves", "written_bytes_max"),
    [
        (20_000, 500, 1_200),
        pytest.param(20_000, 10_000, 1_200, marks=pytest.mark.slow),
        pytest.param(200_000, 10_000, 2_500, marks=pytest.mark.slow),
    ],
)
def test_saves_of_a_game_stay_small(encode, nbytes, saves, written_bytes_max):
    game, space = Game(1, nbytes), Space()
    space.save(encode(game.state))
    for _ in range(2):
        assert sum(space.save(encode(game.step())) for _ in range(saves // 2)) / (saves // 2) <= written_bytes_max


@pytest.mark.parametrize("encode", ENCODINGS)
def test_saves_stay_small_while_players_join_and_leave(encode):
    game, others, space, rng = Game(1, 60_000), Game(2, 100_000).state["players"], Space(), random.Random(1)
    game.state = {"events": game.state.pop("events"), **game.state}  # so that the list advances before all players
    space.save(encode(game.state))
    written_bytes = 0
    for player in others[:300]:
        players = game.state["players"]
        players.pop(rng.randrange(len(players)))
        players.insert(rng.choice([0, len(players), rng.randrange(len(players))]), player)
        written_bytes += space.save(encode(game.step()))
    assert written_bytes / 300 <= 3_500


@pytest.mark.parametrize("encode", ENCODINGS)
def test_state_is_compact_only_while_everything_changes(encode):
    game, space = Game(1, 20_000), Space()
    space.save(encode(game.state))
    for _ in range(20):
        payload = encode(game.step(acting=1_000))
        assert space.save(payload) <= len(payload) + 200
    written_bytes = [space.save(encode(game.step())) for _ in range(20)]
    assert sum(written_bytes[2:]) / 18 <= 1_500


def test_large_block_that_moves_does_not_rewrite_the_rest():
    rng, space = random.Random(1), Space()
    payload = rng.randbytes(100_000)
    space.save(payload)
    assert space.save(rng.randbytes(5_000) + payload[:-5_000]) <= 20_000


def test_removed_data_does_not_stay_in_the_space():
    game, space = Game(1, 20_000), Space()
    space.save(msgspec.json.encode(game.state))
    while len(players := game.state["players"]) > 1:
        secret = players.pop(len(players) // 2)["id"].encode()
        space.save(msgspec.json.encode(game.state))
        assert secret not in space.content


def test_state_is_compact_if_its_cells_would_exceed_the_size_of_the_space():
    game, space = Game(1, 20_000), Space(size_max=6 * PAGE)
    for _ in range(100):
        space.save(msgspec.json.encode(game.step()))
        assert len(space.content) <= 6 * PAGE


def test_unchanged_state_writes_nothing():
    payload, space = random.Random(1).randbytes(20_000), Space()
    space.save(payload)
    assert space.save(payload) == 0


def test_bytes_of_a_state_in_cells():
    """docs/format.md, "State"."""
    payload, space = random.Random(1).randbytes(4_500), Space()
    space.save(payload)
    payload = payload[:500] + b"new" * 100 + payload[500:]
    space.save(payload)
    space.save(payload[:2_000] + payload[2_600:])
    assert bytes(space.content) == GOLDEN.read_bytes()

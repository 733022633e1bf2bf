"""A state is read back exactly after any changes, and small changes cause small writes."""

import random
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import patch

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

import lastgood
from lastgood.encoding.frame import Kind, Memento
from lastgood.encoding.layout import placing
from lastgood.encoding.layout.placing import StateLayout, decode_layout, lay_out_state

PAGE = 4096
GOLDEN = Path(__file__).parents[4] / "golden" / "sdk" / "state.bin"


def memento(payload: bytes) -> Memento:
    return Memento(kind=Kind.STRUCT, schema="game", version=1, fingerprint=bytes(16), payload=payload)


class Image:
    """The bytes of a space, by the writes that `place` asks for."""

    def __init__(self, page_size: int = PAGE) -> None:
        self.page_size = page_size
        self.content = bytearray()
        self.placed: StateLayout | None = None

    def save(self, payload: bytes) -> int:
        """Pages that were written. What is read back must be the same, also by whoever has seen nothing before."""
        saved = memento(payload)
        self.placed, writes = lay_out_state(saved, self.page_size, self.placed)
        self.content = self.content[: self.placed.size].ljust(self.placed.size, b"\0")
        for offset, data in writes:
            self.content[offset : offset + len(data)] = data
        assert len(self.content) == self.placed.size
        again = decode_layout(bytes(self.content))
        assert (again, again.memento) == (self.placed, saved)
        return sum(-(-len(data) // self.page_size) for _, data in writes)


@contextmanager
def always_in_pages():
    """Gives short payloads the layout of large ones."""
    with patch.object(placing, "CELLS_PAYLOAD_BYTES_MAX", 0), patch.object(placing, "PAGE_BYTES_MIN", 0):
        yield


edits = st.lists(st.tuples(st.floats(0, 1), st.floats(0, 1), st.binary(max_size=200), st.integers(0, 40)), max_size=4)


@given(st.binary(max_size=300), st.integers(0, 60), st.lists(edits, max_size=8))
def test_any_changes_are_read_back(
    seed: bytes, times: int, rounds: list[list[tuple[float, float, bytes, int]]]
) -> None:
    """Pieces are cut out, moved, repeated, emptied: with pages of 64 bytes every page is cut somewhere."""
    image, payload = Image(64), seed * times
    with always_in_pages():
        image.save(payload)
        for changes in rounds:
            for start, stop, new, repeat in changes:
                first, last = sorted((int(start * len(payload)), int(stop * len(payload))))
                payload = payload[:first] + new * repeat + payload[last:]
            image.save(payload)
    assert len(image.content) <= 4 * (len(payload) + 20 * 64) + 4096


def players(count: int) -> dict[str, dict[str, object]]:
    chance = random.Random(1)
    return {
        f"player-{number}": {
            "gold": chance.randrange(100),
            "at": [chance.random(), chance.random()],
            "items": [1, 2, 3],
        }
        for number in range(count)
    }


def test_a_small_change_of_a_large_state_costs_few_pages() -> None:
    image, state = Image(), players(17_000)
    encode = msgspec.msgpack.encode
    assert 200 < image.save(encode(state)) < 250
    state["player-9000"]["gold"] = 5
    assert image.save(encode(state)) == 2  # its page, and the header with the checksum
    state["player-9000"]["gold"] = 70_000
    assert image.save(encode(state)) <= 4  # all that follow moved by bytes
    state = {"player-new": {"gold": 0, "at": [0.5, 0.5], "items": []}, **state}
    assert image.save(encode(state)) <= 4
    del state["player-300"]
    assert image.save(encode(state)) <= 4
    for number in range(100, 17_000, 1700):
        state[f"player-{number}"]["gold"] = 2**40 + number
    assert image.save(encode(state)) <= 31


def test_many_changes_cause_bounded_fragmentation() -> None:
    chance, image, state = random.Random(2), Image(), players(6_000)
    for _ in range(150):
        for _ in range(5):
            state[f"player-{chance.randrange(9000)}"] = {
                "gold": 10 ** chance.randrange(12),
                "items": [0] * chance.randrange(50),
            }
        image.save(msgspec.msgpack.encode(state))
    assert len(image.content) < 4 * len(msgspec.msgpack.encode(state))


def test_page_layout_matches_golden_file() -> None:
    """docs/internals/format.md, "State"."""
    image = Image(256)
    with always_in_pages():
        image.save(bytes(range(200)) * 5)
        image.save(bytes(range(200)) * 2 + b"new" + bytes(range(200)) * 3)
    assert bytes(image.content) == GOLDEN.read_bytes()


def test_a_small_state_takes_one_page() -> None:
    """format.md, "State". Releases that don't write it so replace all of it: its header has no page of its own."""
    image = Image()
    assert image.save(bytes(range(200)) * 5) == 1
    assert (image.placed.first_page, image.placed.page_size, len(image.content)) == (0, 128, 1128)
    assert bytes(image.content) == GOLDEN.with_name("state-small.bin").read_bytes()
    chance, payload = random.Random(5), bytearray(3_000)
    for _ in range(300):
        at = chance.randrange(len(payload))
        payload[at : at + chance.randrange(30)] = chance.randbytes(chance.randrange(30))
        image.save(bytes(payload))
    _, writes = lay_out_state(memento(bytes(payload[:2_000]) + b"x" + bytes(payload[2_001:])), PAGE, image.placed)
    assert [len(data) for _, data in writes] == [len(image.placed.header), 64]


def test_layout_changes_with_size_but_not_at_every_crossing_of_a_limit() -> None:
    image, payload = Image(), random.Random(3).randbytes(400_000)
    for size, layout in [
        (3_900, "compact"), (4_100, "cells"), (3_900, "cells"), (2_900, "compact"), (400_000, "pages"),
        (263_000, "pages"), (262_000, "cells"), (263_000, "cells"), (400_000, "pages"), (0, "compact"),
    ]:  # fmt: skip
        image.save(payload[len(payload) - size :] if size < 10_000 else payload[:size])
        assert ("cells" if image.placed.cell_bytes else "pages" if image.placed.first_page else "compact") == layout


def test_state_in_the_pages_of_an_older_release_moves_to_cells_with_its_first_change() -> None:
    image, payload = Image(), random.Random(3).randbytes(20_000)
    with always_in_pages():
        image.save(payload)
    assert image.save(payload) == 0
    image.save(payload + b"more")
    assert image.placed.cell_bytes


def test_state_with_different_page_size_is_rewritten() -> None:
    """As who did not know the size of the space's pages has placed it."""
    image = Image(4096)
    image.save(bytes(range(250)) * 3000)
    image.page_size = 65_536
    image.save(bytes(range(250)) * 3001)
    assert image.placed.page_size == 65_536


@pytest.mark.parametrize("at", [5, 13, 20, 40, 70, 4100])
def test_corrupt_state_is_rejected(at: int) -> None:
    image = Image()
    image.save(bytes(range(256)) * 40)
    image.content[at] ^= 1
    with pytest.raises(lastgood.DamagedMemento):
        decode_layout(bytes(image.content))


@pytest.mark.parametrize("length", [0, 100, 3_950, 20_000])
def test_a_note_stays_with_its_schema_and_version(length: int) -> None:
    image = Image()
    image.placed, writes = lay_out_state(memento(bytes(length)), PAGE, note=b"noted")
    image.content = bytearray(image.placed.size)
    for offset, data in writes:
        image.content[offset : offset + len(data)] = data
    assert decode_layout(bytes(image.content)) == image.placed
    for payload in (b"x" * (length + 1), b"y" * 9_000, b"z"):
        image.save(payload)
        assert decode_layout(bytes(image.content)).note == b"noted"
    newer = msgspec.structs.replace(memento(b"z"), version=2)
    header = lay_out_state(newer, PAGE, image.placed)[0].header
    assert b"noted" not in header
    image.content[: len(header)] = header  # as a release writes it that knows no notes
    assert b"noted" in image.content and decode_layout(bytes(image.content)).note == b""


@pytest.mark.parametrize("item_bytes", [1_200, 5_000, 40_000])
@pytest.mark.parametrize("newest_first", [False, True])
def test_advancing_a_large_capped_list_writes_few_pages(item_bytes: int, newest_first: bool) -> None:
    chance, image = random.Random(1), Image()
    items, tail = chance.randbytes(600_000), chance.randbytes(20_000)
    image.save(b"head" + items + tail)
    for _ in range(30):
        item = chance.randbytes(item_bytes)
        items = item + items[:-item_bytes] if newest_first else items[item_bytes:] + item
        assert image.save(b"head" + items + tail) <= 7 + 2 * item_bytes // PAGE


def test_capped_list_is_never_rewritten_because_of_fragmentation() -> None:
    chance, image = random.Random(1), Image()
    items = chance.randbytes(270_000)
    image.save(items)
    for _ in range(250):
        items = items[1_200:] + chance.randbytes(1_200)
        assert image.save(items) <= 7


def test_accidental_matches_in_repetitive_items_do_not_hide_the_shift() -> None:
    image, items = Image(), [b"order %04d" % number + b"x" * 4_300 for number in range(250)]
    image.save(b"".join(items[:100]))
    assert max(image.save(b"".join(items[first : first + 100])) for first in range(1, 150)) <= 12


@pytest.mark.parametrize(("line_count", "is_visible"), [(1, False), (200, True)], ids=["compact", "cells"])
def test_note_of_a_back_end_is_never_hidden_in_cells(line_count, is_visible):
    """Release 0.13.0 would not overwrite all of its bytes when the header grows, and so corrupt the state."""
    memento = lastgood.StructCodec(list[str], name="lines", version=1).pack(["x" * 40] * line_count)
    note = placing.NO_HOST.encode()
    layout, [(_, content)] = placing.lay_out_state(memento, 4096, None, note)
    assert bool(layout.cell_bytes) == is_visible
    assert placing.note_in(content) == (note if is_visible else b"")
    assert placing.decode_layout(content).note == note

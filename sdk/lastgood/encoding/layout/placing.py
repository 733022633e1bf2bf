"""Places a saved state in a space, so that a change rewrites little of it. This module owns the format that
docs/internals/format.md describes under "State".

A header lists the runs of bytes that hold the memento's payload, in order. Unchanged parts of the payload stay where
they are in the space, even if they moved within the payload: only the header's runs change. A run is a cell (cells.py)
in a state of up to 256 KiB, and a sequence of pages (paging.py) in a larger one.

Spare capacity is useless if a state fits into one page, or if most of it changes with each save. Such a state is
*compact*: its payload is a single run that follows the header.

A hot-update host or a migration can attach a *note* to a state. It is stored directly after the header.

>>> first, _ = place(scores.pack({"ann": 3}), 4096)
>>> second, writes = place(scores.pack({"ann": 4}), 4096, first)
"""

from bisect import bisect_left
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import starmap
from operator import itemgetter
from struct import Struct
from typing import Final
from zlib import crc32

from lastgood.encoding.codecs.plain import NO_SCHEMA
from lastgood.encoding.frame import (
    MEMENTO_BYTES_MAX,
    Crc32,
    DamagedMemento,
    Memento,
    check_payload,
    encode_memento_header,
)
from lastgood.encoding.layout import cells
from lastgood.encoding.layout.cells import Writes
from lastgood.encoding.layout.paging import Piece, piece_writes, reassign_pages

# magic format page_bits memento_header_bytes run_count first_page payload_bytes crc
STATE_HEADER: Final = Struct(">4sBBHIIQI")
NOTE: Final = Struct(">IH")  # crc note_bytes
NO_HOST: Final = "(no host)"  # follows the format at the start of a note that only back ends have written
_HIDDEN_NOTE_MASK: Final = 0xFFFF_FFFF  # inverts the checksum of a note; see `_encode_header`
MAGIC: Final = b"LGST"
FORMAT: Final = 1
RUN: Final = Struct(">II")  # page bytes
RUN_BYTES: Final = RUN.size
PAYLOAD_PAGES_PER_HEADER_PAGE: Final = 256  # leaves enough header capacity for a separate run for every page
WRITES_MAX: Final = 1000  # in one transaction
SPAN_BYTES: Final = 64  # compact states are compared in spans of this length
SPAN_BYTES_MAX: Final = 1024  # a compact state whose changes lie further apart may be spread over cells
PAGE_BYTES_MIN: Final = 4096
CELLS_PAYLOAD_BYTES_MAX: Final = 256 << 10  # of a new layout; a state that grows keeps its cells for a while
CELLS_SIZE_MAX: Final = 384 << 10  # the archive stores every change of a space up to this size
_CRC_OFFSET: Final = STATE_HEADER.size - 4
_RUN_LENGTH: Final = itemgetter(1)


@dataclass(frozen=True, slots=True)
class StateLayout:
    """A memento together with its layout in a space."""

    memento: Memento
    page_size: int
    """The unit of the runs' positions. It is 1 for a state in cells, and the payload's offset for a compact state."""
    first_page: int
    """The first page after those reserved for the header, or 0 for a state that is compact or in cells."""
    runs: tuple[tuple[int, int], ...]
    """First page and length in bytes of each run. All pages of a run are full, except the last one."""
    header: bytes
    """The encoded header, including the note."""
    note: bytes = b""
    """Releases before 0.6.0 ignore the note, and invalidate it when they save."""
    cell_bytes: int = 0
    """0 unless the state is in cells."""

    @property
    def size(self) -> int:
        """The size that the space needs, in bytes."""
        if self.cell_bytes:
            last_cell_offset, _ = max(self.runs)
            return last_cell_offset + self.cell_bytes
        return max((page * self.page_size + length for page, length in self.runs), default=len(self.header))

    def pieces(self) -> Iterator[Piece]:
        start = 0
        for page, length in self.runs:
            for offset in range(0, length, self.page_size):
                stop = start + min(self.page_size, length - offset)
                yield Piece(page + offset // self.page_size, start, stop)
                start = stop


def lay_out_state(
    memento: Memento,
    page_size: int,
    previous: StateLayout | None = None,
    note: bytes | None = None,
    crc_of: Crc32 = crc32,
    *,
    size_max: int = CELLS_SIZE_MAX,
    keeps_pages: bool = False,
) -> tuple[StateLayout, Writes]:
    """Lays out a memento in a space that holds `previous`. Returns the layout and the (offset, bytes) pairs to write.

    By default, the note of `previous` is retained if the memento continues its schema. Cells are used only if they fit
    into `size_max` bytes. With `keeps_pages`, a state that an older release has laid out in pages stays in them.
    """
    if note is None:
        note = inherited_note(memento, previous)
    payload = payload_as_bytes(memento)
    if previous is not None:
        has_same_bytes = (payload, note) == (payload_as_bytes(previous.memento), previous.note)
        if has_same_bytes and previous.header.startswith(encode_memento_header(memento, crc_of), STATE_HEADER.size):
            return previous, []  # any layout is retained, because a rollback recognizes an unchanged state by its bytes

    # A state that fits into a page is compact. The lower limit for leaving cells prevents alternating layouts.
    compact_bytes = _compact_offset(memento, note) + len(payload)
    compact_bytes_max = PAGE_BYTES_MIN * 3 // 4 if previous and previous.cell_bytes else PAGE_BYTES_MIN
    if compact_bytes <= compact_bytes_max:
        return _place_compactly(memento, previous, note, crc_of)

    # A state in cells stays in them if possible.
    size_max = min(size_max, CELLS_SIZE_MAX, len(payload) * 3 // 2 + PAGE_BYTES_MIN)
    wants_cells = True
    if previous is not None and previous.cell_bytes and len(payload) <= _capacity_bytes(previous):
        cell_edit = cells.edit(payload, payload_as_bytes(previous.memento), previous.runs, previous.cell_bytes)
        placement = cell_edit and _place_in_same_cells(memento, previous, *cell_edit, note, crc_of)
        if placement:
            layout, _ = placement
            if layout.size <= size_max:
                return placement
        wants_cells = cell_edit is not None

    stays_in_pages = keeps_pages and previous and previous.first_page
    if len(payload) > CELLS_PAYLOAD_BYTES_MAX or stays_in_pages:
        return _place_in_pages(memento, page_size, previous, note, crc_of)

    # A state in another layout moves to cells only if they would have made this save cheaper.
    compact_placement = None
    if previous is not None and not previous.cell_bytes and previous.size > PAGE_BYTES_MIN:
        compact_placement = _place_compactly(memento, previous, note, crc_of)
        _, compact_writes = compact_placement
        is_cheap = sum(len(data) for _, data in compact_writes) <= SPAN_BYTES_MAX
        wants_cells = not is_cheap and cells.is_mostly_unchanged(payload, payload_as_bytes(previous.memento))
    if wants_cells and size_max > compact_bytes:
        placement = _place_in_new_cells(memento, note, crc_of)
        layout, _ = placement
        if layout.size <= size_max:
            return placement
    return compact_placement or _place_compactly(memento, previous, note, crc_of)


def _capacity_bytes(layout: StateLayout) -> int:
    """Returns an upper bound for the payload that the cells can hold before the header is full."""
    first_cell_offset, _ = min(layout.runs)
    header_bytes_max = min(PAGE_BYTES_MIN, first_cell_offset)
    return header_bytes_max // RUN_BYTES * layout.cell_bytes


def _place_in_same_cells(
    memento: Memento, previous: StateLayout, runs: list[cells.Run], writes: Writes, note: bytes, crc_of: Crc32
) -> tuple[StateLayout, Writes] | None:
    """Adds the header to an edit of the cells. Returns None if the result exceeds a limit."""
    header = _encode_header(memento, 1, 0, runs, note, crc_of)
    writes = cells.differences(0, header, previous.header) + writes
    first_cell_offset, _ = min(runs)
    if len(header) > first_cell_offset or len(writes) > WRITES_MAX:
        return None
    return StateLayout(memento, 1, 0, tuple(runs), header, note, previous.cell_bytes), writes


def _place_in_new_cells(memento: Memento, note: bytes, crc_of: Crc32) -> tuple[StateLayout, Writes]:
    payload = payload_as_bytes(memento)
    cell_bytes = cells.cell_bytes_for(len(payload))
    runs_max = len(payload) * 3 // 2 // cell_bytes + 8
    header_bytes = STATE_HEADER.size + len(memento) - len(payload) + RUN_BYTES * runs_max + _stored_note_bytes(note)
    offset = -(-header_bytes // cell_bytes) * cell_bytes  # so that no cell lies in two pages
    runs, content = cells.spread(payload, offset)
    header = _encode_header(memento, 1, 0, runs, note, crc_of)
    # If the first page is 0, older releases read the runs correctly and replace everything when they save.
    return StateLayout(memento, 1, 0, tuple(runs), header, note, cell_bytes), [
        (0, header.ljust(offset, b"\0") + content)
    ]


def _place_in_pages(
    memento: Memento, page_size: int, previous: StateLayout | None, note: bytes, crc_of: Crc32
) -> tuple[StateLayout, Writes]:
    """Reuses the pages of `previous` if the result stays within the limits, and otherwise rewrites the whole state."""
    payload = payload_as_bytes(memento)
    if previous is not None and previous.first_page and previous.page_size == page_size:
        old_payload = payload_as_bytes(previous.memento)
        old_pieces = list(previous.pieces())
        pieces, changed_pieces = reassign_pages(payload, old_payload, old_pieces, previous.first_page, page_size)
        layout = _layout_from_pieces(memento, page_size, previous.first_page, pieces, note, crc_of)
        # Leaving pages in place makes some of them half empty. A state that has shrunk or fragmented is laid out again.
        pieces_max = 2 * (len(payload) // page_size + 8)
        if layout is not None and len(pieces) <= pieces_max and layout.size <= 2 * pieces_max * page_size:
            writes = piece_writes(payload, changed_pieces, page_size)
            if layout.header != previous.header:
                writes.insert(0, (0, layout.header.ljust(len(previous.header), b"\0")))
            if len(writes) <= WRITES_MAX:
                return layout, writes
    header_bytes = STATE_HEADER.size + len(memento) - len(payload) + RUN_BYTES + _stored_note_bytes(note)
    first_page = -(-header_bytes // page_size) + len(payload) // page_size // PAYLOAD_PAGES_PER_HEADER_PAGE
    stops = [*range(page_size, len(payload), page_size), len(payload)] if payload else []
    pieces = [Piece(first_page + index, index * page_size, stop) for index, stop in enumerate(stops)]
    layout = _layout_from_pieces(memento, page_size, first_page, pieces, note, crc_of)
    if layout is None:
        raise RuntimeError(f"the header for a payload of {len(payload)} bytes must fit into {first_page} pages")
    # The padding erases the payload of an earlier layout.
    header = (
        layout.header if previous is None else layout.header.ljust(min(first_page * page_size, previous.size), b"\0")
    )
    return layout, [(0, header), *piece_writes(payload, pieces, page_size)]


def decode_layout(content: bytes, crc_of: Crc32 = crc32) -> StateLayout:
    """Decodes the state that a space holds. Nodes pass a faster CRC function as `crc_of`. Raises DamagedMemento."""
    page_size, first_page, runs, header = _read_header(content)
    view = memoryview(content)
    parts = [view[page * page_size : page * page_size + length] for page, length in runs]
    memento = Memento._from_parts(_memento_header_in(header, len(runs)), memoryview(b"".join(parts)), crc_of)
    note = note_in(content)
    if not note and memento.fingerprint != NO_SCHEMA:
        note = note_in(content, _HIDDEN_NOTE_MASK)
    cell_bytes = cells.cell_bytes_of(runs) if page_size == 1 else 0
    return StateLayout(
        memento, page_size, first_page, runs, bytes(content[: len(header) + _stored_note_bytes(note)]), note, cell_bytes
    )


def read_memento(content: bytes, crc_of: Crc32) -> Memento:
    """Decodes only the memento of a state, which is faster than building its layout. Raises DamagedMemento."""
    page_size, _, runs, header = _read_header(content)
    payload = b"".join([content[(start := page * page_size) : start + length] for page, length in runs])
    return Memento._from_parts(_memento_header_in(header, len(runs)), memoryview(payload), crc_of)


def payload_from_pages(pages: Sequence[memoryview], crc_of: Crc32) -> bytes:
    """Extracts the payload of a state from the pages of its space, with a single copy.

    Raises DamagedMemento if the state is corrupt, or if its header is longer than a page.
    """
    space_page_size = len(pages[0])
    page_size, _, runs, header = _read_header(pages[0])
    if sum(map(_RUN_LENGTH, runs)) > space_page_size * len(pages):
        raise DamagedMemento("a state is longer than its space")
    parts: list[memoryview] = []
    for page, length in runs:
        first_page, start = divmod(page * page_size, space_page_size)
        if start + length <= space_page_size and first_page < len(pages):  # a cell never spans two pages
            parts.append(pages[first_page][start : start + length])
            continue
        last_page, last_offset = divmod(page * page_size + length - 1, space_page_size)
        if run_pages := list(pages[first_page : last_page + 1]):
            run_pages[-1] = run_pages[-1][: last_offset + 1]
            run_pages[0] = run_pages[0][start:]
            parts += run_pages
    payload = b"".join(parts)
    check_payload(_memento_header_in(header, len(runs)), payload, crc_of)
    return payload


def _read_header(content: bytes | memoryview) -> tuple[int, int, tuple[tuple[int, int], ...], bytes]:
    """Returns `page_size`, `first_page`, `runs` and `header` of a `StateLayout`."""
    if len(content) < STATE_HEADER.size:
        raise DamagedMemento(
            f"not a saved state: got {len(content)} bytes, but the header alone needs {STATE_HEADER.size}"
        )
    magic, format_version, page_bits, memento_header_bytes, run_count, first_page, payload_bytes, crc = (
        STATE_HEADER.unpack_from(content)
    )
    if magic != MAGIC:
        raise DamagedMemento(f"not a saved state: the data begins with {magic!r}, expected {MAGIC!r}")
    if format_version != FORMAT:
        raise DamagedMemento(
            f"the state has format {format_version}; this version of the library reads format {FORMAT}"
        )
    runs_offset = STATE_HEADER.size + memento_header_bytes
    stop = runs_offset + run_count * RUN_BYTES
    header = bytes(content[:stop])
    if len(header) < stop or crc32(header[STATE_HEADER.size :], crc32(header[:_CRC_OFFSET])) != crc:
        raise DamagedMemento("checksum mismatch in the state header")
    runs = tuple(RUN.iter_unpack(header[runs_offset:]))
    if sum(map(_RUN_LENGTH, runs)) != payload_bytes or payload_bytes > MEMENTO_BYTES_MAX:
        raise DamagedMemento(f"the pages do not match the header of a state of {payload_bytes} bytes")
    return 1 << page_bits, first_page, runs, header


def _memento_header_in(header: bytes, run_count: int) -> bytes:
    """Returns the bytes of the memento before its payload."""
    return header[STATE_HEADER.size : len(header) - run_count * RUN_BYTES]


def read_note(read: Callable[[int, int], bytes], size: int, crc_mask: int = 0) -> bytes:
    """Returns the note of any content, or empty bytes. `read(start, stop)` returns a non-empty range of the content.

    Nodes call this when they apply the log, so a different result for any content requires a new feature level."""
    if size < STATE_HEADER.size:
        return b""
    magic, _, _, memento_header_bytes, run_count, _, _, header_crc = STATE_HEADER.unpack(read(0, STATE_HEADER.size))
    start = STATE_HEADER.size + memento_header_bytes + run_count * RUN_BYTES + NOTE.size
    if magic != MAGIC or start > size:
        return b""
    crc, length = NOTE.unpack(read(start - NOTE.size, start))
    note = read(start, start + length) if 0 < length <= size - start else b""
    return note if crc32(note, header_crc) ^ crc_mask == crc else b""


def note_in(content: bytes, crc_mask: int = 0) -> bytes:
    """Returns the note after the header. Leftover bytes there, such as the note of an earlier state, are ignored."""
    return read_note(lambda start, stop: bytes(content[start:stop]), len(content), crc_mask)


def _stored_note_bytes(note: bytes) -> int:
    return NOTE.size + len(note) if note else 0


def is_host_note(note: bytes) -> bool:
    """Returns whether a note shows that a hot-update host depends on the state's schema."""
    return bool(note) and NO_HOST.encode() not in note[:16]


def inherited_note(memento: Memento, previous: StateLayout | None) -> bytes:
    """Returns the note of `previous` if the memento continues its schema, and otherwise empty bytes."""
    return previous.note if previous and previous.note and _continues_schema(memento, previous.memento) else b""


def _continues_schema(new: Memento, old: Memento) -> bool:
    """Returns whether `new` has the same fields as `old`, and no higher version.

    A lower version is accepted because an object that is saved without its codec has version 1. The names of plain
    values may differ, because a host saves them under its own name.
    """
    has_matching_name = new.schema == old.schema or new.fingerprint == NO_SCHEMA
    return has_matching_name and new.fingerprint == old.fingerprint and new.version <= old.version


def has_state_magic(prefix: bytes) -> bool:
    """Returns whether `prefix` begins with the magic number of a state."""
    return prefix[:4] == MAGIC


def is_cheap_to_read(content: bytes, runs_max: int) -> bool:
    """Returns whether a state declares at most `runs_max` runs, and no more bytes than `content` has.

    This bounds the time needed to read it, even if it is untrusted.
    """
    if len(content) < STATE_HEADER.size or not has_state_magic(content):
        return False
    _, _, _, _, run_count, _, payload_bytes, _ = STATE_HEADER.unpack_from(content)
    return bool(run_count <= runs_max and payload_bytes <= len(content))


def payload_as_bytes(memento: Memento) -> bytes:
    """Returns the payload as bytes. It avoids a copy if possible, which would take as long as the rest of a save."""
    payload = memoryview(memento.payload)
    buffer = payload.obj
    if type(buffer) is bytes and len(buffer) == len(payload) and payload.c_contiguous:
        return buffer
    return bytes(payload)


def _compact_offset(memento: Memento, note: bytes) -> int:
    """Returns the smallest power of two that is not less than the header of a compact state."""
    length = len(memento.payload)
    header_bytes = STATE_HEADER.size + len(memento) - length + RUN_BYTES * bool(length) + _stored_note_bytes(note)
    return 1 << (header_bytes - 1).bit_length()


def _place_compactly(
    memento: Memento, previous: StateLayout | None, note: bytes, crc_of: Crc32
) -> tuple[StateLayout, Writes]:
    offset = _compact_offset(memento, note)
    length = len(memento.payload)
    runs = ((1, length),) if length else ()
    # A first page of 0 makes releases that lack this layout replace everything when they save. Otherwise they would
    # assume the space's page size and lose data.
    layout = StateLayout(memento, offset, 0, runs, _encode_header(memento, offset, 0, runs, note, crc_of), note)
    return layout, _compact_writes(layout, previous)


def _compact_writes(layout: StateLayout, previous: StateLayout | None) -> Writes:
    """Returns the writes that produce a compact state: the header, and the payload from its first to its last
    change."""
    payload_offset = layout.page_size
    new = payload_as_bytes(layout.memento)
    if previous is None or previous.first_page or previous.page_size != payload_offset:
        return [(0, _header_and_payload(layout, new))]
    old = payload_as_bytes(previous.memento)
    view = memoryview(new)
    if new == old:
        return [(0, layout.header.ljust(len(previous.header), b"\0"))]  # the padding erases a note
    # Binary searches find the common prefix and, if the length is unchanged, the common suffix.
    offsets = range(0, len(new), SPAN_BYTES)
    start = SPAN_BYTES * bisect_left(offsets, True, key=lambda offset: not old.startswith(view[: offset + SPAN_BYTES]))
    stop = len(new)
    if len(new) == len(old):
        stop = SPAN_BYTES * bisect_left(offsets, True, key=lambda offset: old.endswith(view[offset:]))
    if start <= SPAN_BYTES:
        return [(0, _header_and_payload(layout, new[:stop]))]
    if start < len(new):
        return [(0, layout.header), (payload_offset + start, new[start:stop])]
    return [(0, layout.header)]


def _header_and_payload(layout: StateLayout, payload: bytes) -> bytes:
    return layout.header.ljust(layout.page_size, b"\0") + payload if payload else layout.header


def _layout_from_pieces(
    memento: Memento, page_size: int, first_page: int, pieces: list[Piece], note: bytes, crc_of: Crc32
) -> StateLayout | None:
    """Joins adjacent pieces into runs. Returns None if the header does not fit before `first_page`."""
    runs: list[tuple[int, int]] = []
    for page, start, stop in pieces:
        if runs:
            run_page, run_bytes = runs[-1]
            continues_run = run_page + run_bytes // page_size == page and run_bytes % page_size == 0
            if continues_run:
                runs[-1] = (run_page, run_bytes + stop - start)
                continue
        runs.append((page, stop - start))
    header = _encode_header(memento, page_size, first_page, runs, note, crc_of)
    return (
        StateLayout(memento, page_size, first_page, tuple(runs), header, note)
        if len(header) <= first_page * page_size
        else None
    )


def _encode_header(
    memento: Memento,
    page_size: int,
    first_page: int,
    runs: Sequence[tuple[int, int]],
    note: bytes = b"",
    crc_of: Crc32 = crc32,
) -> bytes:
    memento_header = encode_memento_header(memento, crc_of)
    run_table = b"".join(starmap(RUN.pack, runs))
    fixed_fields: bytes = STATE_HEADER.pack(
        MAGIC, FORMAT, page_size.bit_length() - 1, len(memento_header), len(runs), first_page, len(memento.payload), 0
    )[:_CRC_OFFSET]
    crc = crc32(run_table, crc32(memento_header, crc32(fixed_fields)))
    encoded_note = b""
    if note:
        # Release 0.13.0 takes any note that it can read for a host's, and then refuses to change the state's schema.
        # In cells, it must see the note, because it assumes that zeros follow what it sees when the header grows.
        is_hidden = memento.fingerprint != NO_SCHEMA and page_size != 1 and not is_host_note(note)
        encoded_note = NOTE.pack(crc32(note, crc) ^ (_HIDDEN_NOTE_MASK if is_hidden else 0), len(note)) + note
    return b"".join((fixed_fields, crc.to_bytes(4, "big"), memento_header, run_table, encoded_note))

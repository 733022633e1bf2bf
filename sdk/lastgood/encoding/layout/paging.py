"""Assigns the payload of a large state to pages, so that a save rewrites only the pages whose bytes have changed.

Each page holds one *piece* of the payload, and may be partly empty. A piece whose bytes still occur in the new payload
keeps its page, even if it has shifted. Throughout, `old` and `new` are the payloads before and after a save.
"""

from collections.abc import Iterator
from typing import Final, NamedTuple

NEAR_BYTES: Final = 1024  # the first search for a shifted piece extends this far from its expected position
REACH_UNIT_BYTES_MIN: Final = 4096  # wider searches treat a shorter piece as if it had this length
CONFIRMING_HITS: Final = 8  # this many consecutive unchanged pieces confirm a shift


class Piece(NamedTuple):
    """The part `payload[start:stop]`, which is stored at the beginning of `page`."""

    page: int
    start: int
    stop: int


def reassign_pages(
    new: bytes, old: bytes, old_pieces: list[Piece], first_page: int, page_size: int
) -> tuple[list[Piece], list[Piece]]:
    """Returns all pieces of the new payload in order, and the subset that must be written."""
    used_pages = {piece.page for piece in old_pieces}
    free_pages = iter([page for page in range(first_page, max(used_pages, default=0)) if page not in used_pages])
    next_new_page = max(used_pages, default=first_page - 1) + 1
    pieces: list[Piece] = []
    changed_pieces: list[Piece] = []
    assigned_bytes = 0  # the length of the prefix of `new` that `pieces` covers
    vacated_pieces: list[Piece] = []  # the old pieces after that prefix whose pages can be overwritten

    def assign_up_to(stop: int) -> None:
        """Assigns new[assigned_bytes:stop] to vacated pages, then to free pages, and finally to new ones."""
        nonlocal assigned_bytes, next_new_page
        vacated_pages = iter([piece.page for piece in vacated_pieces])
        old_lengths = [piece.stop - piece.start for piece in vacated_pieces]
        for length in _piece_lengths(stop - assigned_bytes, old_lengths, page_size):
            page = next(vacated_pages, None) or next(free_pages, None)
            if page is None:
                page = next_new_page
                next_new_page += 1
            changed_pieces.append(Piece(page, assigned_bytes, assigned_bytes + length))
            pieces.append(changed_pieces[-1])
            assigned_bytes += length
        vacated_pieces.clear()

    for piece, start in _locate_old_pieces(new, old, old_pieces):
        if start is None:
            vacated_pieces.append(piece)
            continue
        is_small_insertion = 0 < start - assigned_bytes < page_size // 4 and not vacated_pieces
        if is_small_insertion:
            # A separate page for a few bytes would be wasteful, so they are rewritten together with a neighbour.
            if pieces and pieces[-1] not in changed_pieces[-1:]:
                neighbour = pieces.pop()
                assigned_bytes = neighbour.start
                vacated_pieces.append(neighbour)
            else:
                vacated_pieces.append(piece)
                continue
        if vacated_pieces or assigned_bytes < start:
            assign_up_to(start)
        assigned_bytes = start + piece.stop - piece.start
        pieces.append(piece if start == piece.start else Piece(piece.page, start, assigned_bytes))
    assign_up_to(len(new))
    return _merge_small_pieces(pieces, set(changed_pieces), page_size)


def _merge_small_pieces(
    pieces: list[Piece], changed_pieces: set[Piece], page_size: int
) -> tuple[list[Piece], list[Piece]]:
    """Joins each changed piece with its neighbours if they fit into one page. Otherwise every appended item would get
    its own page, until the state is so fragmented that it has to be rewritten."""
    merged_pieces = pieces[:1]
    for piece in pieces[1:]:
        previous = merged_pieces[-1]
        if piece.stop - previous.start <= page_size and (piece in changed_pieces or previous in changed_pieces):
            merged_pieces[-1] = Piece(min(previous.page, piece.page), previous.start, piece.stop)
            changed_pieces.add(merged_pieces[-1])
        else:
            merged_pieces.append(piece)
    return merged_pieces, [piece for piece in merged_pieces if piece in changed_pieces]


def _locate_old_pieces(new: bytes, old: bytes, pieces: list[Piece]) -> Iterator[tuple[Piece, int | None]]:
    """Yields each old piece with the position of its bytes in the new payload, or None if it cannot be retained."""
    matched_end = 0  # the end of the last retained piece in `new`
    shift = 0
    growth_bytes = len(new) - len(old)
    misses = hits = 0  # a few hits do not end a series of misses, because repetitive data also matches by accident
    view = memoryview(old)
    for piece in pieces:
        block = view[piece.start : piece.stop]
        length = piece.stop - piece.start
        expected_start = piece.start + shift
        if expected_start >= 0 and new.startswith(block, expected_start):
            start = expected_start
        elif piece.start + growth_bytes >= matched_end and new.startswith(block, piece.start + growth_bytes):
            start = piece.start + growth_bytes
        else:
            start = new.find(
                block, max(matched_end, expected_start - NEAR_BYTES), max(0, expected_start + length + NEAR_BYTES)
            )
        if start < 0:
            misses = misses + 1 if hits < CONFIRMING_HITS else 1
            hits = 0
            # A list that drops its oldest item shifts by that item's size. Widening the search only at each power of
            # two finds any shift, and keeps the total cost linear if everything has changed.
            if misses > 1 and misses.bit_count() == 1:
                reach_bytes = 4 * misses * max(length, REACH_UNIT_BYTES_MIN)
                start = _find_unique(
                    new, block, max(0, expected_start - reach_bytes), max(0, expected_start + length + reach_bytes)
                )
        if start >= 0:
            shift = start - piece.start
            hits += 1
        if start < matched_end:  # a match that overlaps a retained piece has still revealed the shift
            yield piece, None
        else:
            matched_end = start + length
            yield piece, start


def _find_unique(payload: bytes, block: memoryview, low: int, high: int) -> int:
    """Like `find`, but returns -1 for a repeated block, such as a page of zeros, whose position reveals no shift."""
    start = payload.find(block, low, high)
    return start if start >= 0 and payload.find(block, start + 1, high) < 0 else -1


def _piece_lengths(remaining_bytes: int, old_lengths: list[int], page_size: int) -> Iterator[int]:
    """Divides a number of bytes into pieces: first with the old lengths, and then as whole pages.

    The last two pieces share the remainder equally, so that both can grow.
    """
    for old_length in old_lengths:
        if remaining_bytes <= page_size:
            break
        yield old_length
        remaining_bytes -= old_length
    while remaining_bytes > 2 * page_size:
        yield page_size
        remaining_bytes -= page_size
    if remaining_bytes > page_size:
        yield remaining_bytes // 2
        remaining_bytes -= remaining_bytes // 2
    if remaining_bytes:
        yield remaining_bytes


def piece_writes(payload: bytes, pieces: list[Piece], page_size: int) -> list[tuple[int, bytes]]:
    """Returns the (offset, bytes) pairs that store these pieces. Contiguous pieces are combined into one write."""
    writes: list[tuple[int, int, int]] = []
    for page, start, stop in pieces:
        if writes:
            offset, write_start, write_stop = writes[-1]
            if write_stop == start and offset + write_stop - write_start == page * page_size:
                writes[-1] = (offset, write_start, stop)
                continue
        writes.append((page * page_size, start, stop))
    return [(offset, payload[start:stop]) for offset, start, stop in writes]

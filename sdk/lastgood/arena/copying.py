"""Copies and compares pages between an arena's live memory and its frames, in chunks that bound temporary memory.

A *frame* stores one saved copy of a page, and a *table* maps the pages of a snapshot to their frames (see
`history.py`).
"""

from typing import Final

import numpy as np
import numpy.typing as npt

from lastgood.arena.history import FrameTable
from lastgood.arena.kernel import Pages

CHUNK_BYTES: Final = 1 << 18

PageArray = npt.NDArray[np.uint8]  # has one row for each page or frame


def copy_to_frames(frames: PageArray, frame_numbers: FrameTable, live: PageArray, pages: Pages) -> None:
    """Copies each of `pages` to the corresponding frame in `frame_numbers`."""
    pages_per_chunk = max(1, CHUNK_BYTES // live.shape[1])
    for start in range(0, len(pages), pages_per_chunk):
        stop = start + pages_per_chunk
        frames[frame_numbers[start:stop]] = live[pages[start:stop]]


def copy_from_frames(live: PageArray, frames: PageArray, table: FrameTable, pages: Pages) -> None:
    """Restores `pages` from the frames to which `table` maps them."""
    pages_per_chunk = max(1, CHUNK_BYTES // live.shape[1])
    for start in range(0, len(pages), pages_per_chunk):
        chunk = pages[start : start + pages_per_chunk]
        live[chunk] = frames[table[chunk]]


def differing_pages(live: PageArray, frames: PageArray, table: FrameTable, pages: Pages) -> Pages:
    """Returns those of `pages` whose bytes differ from their frames."""
    page_batches = [np.empty(0, dtype=np.int64)]
    pages_per_chunk = max(1, CHUNK_BYTES // live.shape[1])
    live_words = live.view(np.uint64)
    frame_words = frames.view(np.uint64)
    for start in range(0, len(pages), pages_per_chunk):
        chunk = pages[start : start + pages_per_chunk]
        page_differs = (live_words[chunk] != frame_words[table[chunk]]).any(axis=1)
        page_batches.append(chunk[page_differs])
    return np.concatenate(page_batches)

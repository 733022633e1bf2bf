"""Sending side of `lastgood send` and of backups: turns a snapshot in a cluster into the frames of a stream.

`look_at` chooses the pages. `frames_of` reads them, and checks their digests and encodes them in threads.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Coroutine, Iterator
from contextlib import asynccontextmanager
from functools import partial
from typing import Any, Final, NamedTuple, TypeVar

import msgspec
import numpy as np
import numpy.typing as npt

import lastgood
from lastgood.files.hidden_spaces import Held
from lastgood_server.cluster.transfer.frames import PageCodec
from lastgood_server.node.pages.digest import (
    DIGEST_BYTES,
    LEAF_PAGES,
    leaf_digest,
    page_digests,
    root_digest,
    zero_page_digest,
)
from lastgood_server.node.pages.heap import runs_of
from lastgood_server.node.reads.pinned import DIGEST_ROW
from lastgood_server.tools.streams.format import PageFrame, StoredPolicy, StreamHead, encode_pages, stream_id
from lastgood_server.wal.checks import invariant

T = TypeVar("T")

FRAMES_AHEAD: Final = 6
"""Frames of 1 MiB that are being read or packed, which is what a stream keeps in memory."""
_ATTEMPTS: Final = 3


class WrongPage(Exception):
    """Pages did not match their digests in three reads, or the digests do not give the snapshot's root."""


class Moved:
    """Counts the bytes of a stream that this attempt has sent or received, as they are in the file, pipe or bucket."""

    def __init__(self, nbytes: int = 0) -> None:
        self.nbytes = nbytes


class Outgoing(NamedTuple):
    """A snapshot and the pages chosen for its stream. The stream can be made repeatedly, starting at any frame.

    `space` and `snapshot`: where the pages are read, see `look_at`. `head` describes the stream.
    """

    space: lastgood.Space
    snapshot: lastgood.Snapshot
    head: StreamHead
    chosen: Chosen
    moved: Moved

    @property
    def identity(self) -> bytes:
        return stream_id(self.head)

    @property
    def bytes_in_all(self) -> int:
        return self.head.bytes_in_all


class StreamBase(NamedTuple):
    """State that the receiver already has: its root, and a source of its digests."""

    root: bytes
    rows: Callable[[], AsyncIterator[Rows]]


async def rows_of(space: lastgood.Space, snapshot: lastgood.Snapshot) -> AsyncIterator[Rows]:
    """Yields the digest rows of a snapshot in batches. Requests the next batch while one is used."""
    coming = asyncio.ensure_future(space.digest_rows(snapshot))
    try:
        while True:
            rows = decode_rows((await coming).data)
            if not rows:
                return
            coming = asyncio.ensure_future(space.digest_rows(snapshot, next(reversed(rows)) + 1))
            yield rows
    finally:
        coming.cancel()


def snapshot_base(space: lastgood.Space, snapshot: lastgood.Snapshot) -> StreamBase:
    """Returns a snapshot in the cluster as a base."""
    return StreamBase(root_of(snapshot), lambda: rows_of(space, snapshot))


def root_of(snapshot: lastgood.Snapshot) -> bytes:
    """Returns the root of a snapshot. A node returns a snapshot only after it has computed the root."""
    invariant(snapshot.root is not None, "a snapshot that is asked for has a root", id=snapshot.id)
    return bytes.fromhex(snapshot.root or "")


def stored_policy(state: lastgood.PolicyState) -> StoredPolicy:
    """Returns a policy as streams and backups have it."""
    policy = msgspec.structs.asdict(state)
    if policy["labelled"] == lastgood.PolicyState().labelled:
        del policy["labelled"]  # so that clusters of the first release accept the stream
    if not policy["conditional"]:
        del policy["conditional"]  # the same for those before 0.5
    return policy


async def look_at(
    space: lastgood.Space, snapshot: lastgood.Snapshot, base: StreamBase | None, *, held: Held | None = None
) -> Outgoing:
    """Chooses the pages to send. Raises WrongPage if the cluster's digests do not give the snapshot's root.

    `held`: a fork of the snapshot in a hidden space. Pages are read from it, so the original may be deleted meanwhile.
    """
    source = held or Held(space, snapshot)
    chosen, root = await choose(
        rows_of(*source),
        base.rows() if base is not None else None,
        page_size=space.page_size,
        size=snapshot.size,
    )
    if root != root_of(snapshot):
        raise WrongPage(
            f"the digests of {space.name}@{snapshot.id} produce root {root.hex()}, expected {snapshot.root}"
        )
    policy = stored_policy((await space.info()).policy)
    head = StreamHead(
        space=space.name,
        uid=snapshot.uid,
        snapshot=snapshot.id,
        label=snapshot.label,
        lvc=snapshot.lvc,
        epoch=snapshot.epoch,
        created=snapshot.created,
        page_size=space.page_size,
        size=snapshot.size,
        root=root,
        base=base.root if base is not None else None,
        pages=len(chosen),
        policy=policy,
    )
    return Outgoing(*source, head, chosen, Moved())


def encoded_frames(outgoing: Outgoing, codec: PageCodec, *, first: int = 0) -> AsyncIterator[tuple[int, bytes]]:
    """Yields (number, bytes) of the frames with pages from `first` on, in order. Raises LastgoodError, WrongPage."""
    identity = outgoing.identity

    def encode(frame: PageFrame) -> tuple[int, bytes]:
        return frame.number, encode_pages(identity, frame.number, frame.runs, frame.data, codec)

    return frames_of(outgoing, encode, first=first)


async def frames_of(outgoing: Outgoing, make: Callable[[PageFrame], T], *, first: int = 0) -> AsyncIterator[T]:
    """Calls `make` in a thread for each frame of pages from `first` on, and yields the results in order."""
    digests = PageDigests(rows_of(outgoing.space, outgoing.snapshot), outgoing.head.page_size)

    async def wanted() -> AsyncIterator[Callable[[], Any]]:
        for number, pages in outgoing.chosen.frames(outgoing.head.frame_pages, first):
            yield partial(_frame, outgoing, make, number, pages, await digests.of(pages))

    async for made in in_order(wanted(), FRAMES_AHEAD):
        yield made


async def _frame(
    outgoing: Outgoing, make: Callable[[PageFrame], T], number: int, pages: npt.NDArray[np.int64], digests: bytes
) -> T:
    runs = runs_of(pages)

    def check(data: bytes) -> T | None:
        same = page_digests(data, outgoing.head.page_size) == digests
        return make(PageFrame(number, runs, data)) if same else None

    for _ in range(_ATTEMPTS):
        got = await outgoing.space.read_pages(outgoing.snapshot, runs)
        made = await asyncio.to_thread(check, got.data)
        if made is not None:
            return made
    raise WrongPage(f"pages {int(pages[0])} to {int(pages[-1])} of {outgoing.space.name}@{outgoing.snapshot.id} differ")


@asynccontextmanager
async def beside(work: Coroutine[Any, Any, None]) -> AsyncGenerator[None, None]:
    """Runs `work` while the block runs, then cancels it. Its errors are ignored."""
    task = asyncio.ensure_future(work)
    try:
        yield
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


async def in_order(wanted: AsyncIterator[Callable[[], Any]], ahead: int) -> AsyncIterator[Any]:
    """Starts the calls from `wanted`, `ahead` at a time, and yields their results in order. Cancels all when it is
    closed."""
    coming: deque[asyncio.Future[Any]] = deque()
    more = True
    try:
        while True:
            while more and len(coming) < ahead:
                start = await anext(wanted, None)
                if start is None:
                    more = False
                else:
                    coming.append(asyncio.ensure_future(start()))
            if not coming:
                return
            yield await coming.popleft()
    finally:
        for future in coming:
            future.cancel()
        await asyncio.gather(*coming, return_exceptions=True)


# ------------------------------------------------------------------
# Chooses the pages of a snapshot to send: all that are not zeros, or those whose digests differ from a base.
#
# Digests come as rows of 256 (`node.pinned.DIGEST_ROW`), ascending, in batches, from the cluster or from a backup. Only
# one batch of the snapshot and one of the base are in memory. The result takes one bit for each page.

Rows = dict[int, bytes]
"""Leaf number -> digests of its 256 pages, in ascending order of numbers."""
Digests = npt.NDArray[Any]


def decode_rows(raw: bytes | memoryview) -> Rows:
    """Decodes rows of digests. Raises ValueError if they are not complete and ascending."""
    if len(raw) % DIGEST_ROW.size:
        raise ValueError(f"{len(raw)} bytes do not divide into digest rows of {DIGEST_ROW.size} bytes")
    rows = dict(DIGEST_ROW.iter_unpack(raw))
    numbers = list(rows)
    if len(rows) * DIGEST_ROW.size != len(raw) or numbers != sorted(numbers):
        raise ValueError("digest rows are out of order")
    return rows


class Cursor:
    """Reads the digest rows of a snapshot or a base, and fetches batches only when they are needed."""

    def __init__(self, batches: AsyncIterator[Rows]) -> None:
        self._batches = batches
        self._rows: Rows = {}
        self._over = False

    async def upto(self, leaf: int | None) -> Rows:
        """Returns the rows up to and including that leaf; None: all that are left."""
        while not self._over and (leaf is None or not self._rows or next(reversed(self._rows)) < leaf):
            batch = await anext(self._batches, None)
            if batch is None:
                self._over = True
            else:
                self._rows.update(batch)
        taken = {number: row for number, row in self._rows.items() if leaf is None or number <= leaf}
        self._rows = {number: row for number, row in self._rows.items() if number not in taken}
        return taken


class Chosen:
    """A set of pages, stored as leaves in ascending order with a bit for each of their pages."""

    def __init__(self) -> None:
        self._leaves: list[int] = []
        self._bits: list[bytes] = []
        self._totals = [0]  # number of pages before each leaf, and of all

    def add(self, leaf: int, marks: npt.NDArray[np.bool_]) -> None:
        """Adds pages of a leaf, whose number must be higher than all before."""
        count = int(np.count_nonzero(marks))
        if count:
            self._leaves.append(leaf)
            self._bits.append(np.packbits(marks).tobytes())
            self._totals.append(self._totals[-1] + count)

    def __len__(self) -> int:
        return self._totals[-1]

    def pages(self, at: int) -> npt.NDArray[np.int64]:
        """Returns the page numbers of the leaf at that position."""
        marks = np.unpackbits(np.frombuffer(self._bits[at], np.uint8))
        return np.flatnonzero(marks).astype(np.int64) + self._leaves[at] * LEAF_PAGES

    def frames(self, frame_pages: int, first: int = 0) -> Iterator[tuple[int, npt.NDArray[np.int64]]]:
        """Yields (number, pages) for each frame from `first` on. All but the last have `frame_pages` pages."""
        skip = first * frame_pages
        at = max(0, int(np.searchsorted(self._totals, skip, side="right")) - 1)
        waiting: list[npt.NDArray[np.int64]] = []
        count, number = 0, first
        for place in range(at, len(self._leaves)):
            pages = self.pages(place)
            if place == at:
                pages = pages[skip - self._totals[at] :]
            waiting.append(pages)
            count += len(pages)
            while count >= frame_pages:
                joined = np.concatenate(waiting)
                yield number, joined[:frame_pages]
                waiting, count, number = [joined[frame_pages:]], count - frame_pages, number + 1
        if count:
            yield number, np.concatenate(waiting)


class PageDigests:
    """Looks up digests of pages in batches of rows. Pages must be requested in ascending order."""

    def __init__(self, batches: AsyncIterator[Rows], page_size: int) -> None:
        self._cursor, self._page_size = Cursor(batches), page_size
        self._rows: Rows = {}

    async def of(self, pages: npt.NDArray[np.int64]) -> bytes:
        """Returns the digests of these pages, joined."""
        low, high = int(pages[0]) >> 8, int(pages[-1]) >> 8
        self._rows = {leaf: row for leaf, row in (self._rows | await self._cursor.upto(high)).items() if leaf >= low}
        return digests_of(self._rows, pages, self._page_size)


def digests_of(rows: Rows, pages: npt.NDArray[np.int64], page_size: int) -> bytes:
    """Returns the digests of these pages, joined. A missing leaf is all zeros."""
    zero = zero_page_digest(page_size) * LEAF_PAGES
    leaves = np.unique(pages >> 8).tolist()
    return b"".join([_table(rows.get(leaf, zero))[pages[pages >> 8 == leaf] & 255].tobytes() for leaf in leaves])


async def choose(
    present: AsyncIterator[Rows], base: AsyncIterator[Rows] | None, *, page_size: int, size: int
) -> tuple[Chosen, bytes]:
    """Returns the pages below `size` that differ from `base` (None: from zeros), and the root of `present`."""
    zero = zero_page_digest(page_size) * LEAF_PAGES
    bound = -(-size // page_size)
    chosen = Chosen()
    leaves: list[tuple[int, bytes]] = []
    before = Cursor(base) if base is not None else None

    def compare(rows: Rows, old: Rows) -> None:
        for leaf in sorted(rows.keys() | old.keys()):
            now = rows.get(leaf, zero)
            if leaf in rows:
                leaves.append((leaf, leaf_digest(now)))
            differ = _table(now) != _table(old.get(leaf, zero))
            marks = differ.any(axis=1)
            marks[max(0, bound - leaf * LEAF_PAGES) :] = False
            chosen.add(leaf, marks)

    async for rows in present:
        if rows:
            compare(rows, await before.upto(next(reversed(rows))) if before is not None else {})
    if before is not None:
        compare({}, await before.upto(None))
    return chosen, root_digest(page_size, size, leaves)


def _table(row: bytes) -> Digests:
    return np.frombuffer(row, np.uint8).reshape(LEAF_PAGES, DIGEST_BYTES)

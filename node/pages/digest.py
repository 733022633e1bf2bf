"""Digests of pages, leaves and roots: 16 bytes of BLAKE3, domain-separated, without a key (docs/format.md, "digests").

A root is a function of the content alone: page_size, size and bytes. Whether a page of zeros was written or never
written makes no difference, nor does the history.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from functools import partial
from struct import Struct as Layout
from typing import Final

import numpy as np
import numpy.typing as npt
from blake3 import blake3

Buffer = bytes | bytearray | memoryview

DIGEST_BYTES: Final = 16
LEAF_PAGES: Final = 256
CHUNK_BYTES: Final = 1024  # of BLAKE3
BY_CHUNKS_BYTES_MAX: Final = 8 << 10
_ROOT_HEAD: Final = Layout(">QQ")  # page_size, size
_ROOT_LEAF: Final = Layout(">Q16s")  # leaf_no, leaf digest


def domain(context: str) -> Callable[[Iterable[Buffer]], bytes]:
    """Returns a digest function of a domain: equal bytes in two domains have unrelated digests."""
    return partial(_digest, blake3(derive_key_context=context))


def _digest(base: blake3, parts: Iterable[Buffer]) -> bytes:
    hasher = base.copy()
    for part in parts:
        # Given several chunks, BLAKE3 releases the GIL, and a thread then waits for it far longer than it has hashed.
        # It also takes AVX-512, after which a Skylake runs all code a third slower.
        if 2 * CHUNK_BYTES <= len(part) <= BY_CHUNKS_BYTES_MAX:
            for at in range(0, len(part), CHUNK_BYTES):
                hasher.update(part[at : at + CHUNK_BYTES])
        else:
            hasher.update(part)
    return hasher.digest(length=DIGEST_BYTES)


_PAGE: Final = blake3(derive_key_context="lastgood v1 page")
_leaf = domain("lastgood v1 leaf")
_root = domain("lastgood v1 root")
_zero_pages: dict[int, bytes] = {}
_zero_leaves: dict[int, bytes] = {}
_absent: dict[int, bytes] = {}


def page_digest(page: Buffer) -> bytes:
    """Digest of one page's bytes."""
    return _digest(_PAGE, (page,))


def page_digests(pages: Buffer, page_size: int) -> bytes:
    """Returns the digests of consecutive pages, one after the other."""
    view = memoryview(pages)
    return digests_of(view[at : at + page_size] for at in range(0, len(view), page_size))


def digests_of(pages: Iterable[Buffer]) -> bytes:
    """Returns the digests of pages, one after the other. For many, this is faster than `page_digest`."""
    hasher, found = _PAGE.copy(), []
    for page in pages:
        hasher.reset()
        hasher.update(page)
        found.append(hasher.digest(length=DIGEST_BYTES))
    return b"".join(found)


def leaf_digest(page_digests: Buffer) -> bytes:
    """Returns the digest of a leaf, given those of its 256 pages (4,096 bytes)."""
    return _leaf((page_digests,))


def zero_page_digest(page_size: int) -> bytes:
    """Returns the digest of an absent page, which is that of a page of zeros."""
    found = _zero_pages.get(page_size)
    if found is None:
        found = _zero_pages[page_size] = page_digest(bytes(page_size))
    return found


def absent_digests(page_size: int) -> bytes:
    """Returns the digests of as many absent pages as a leaf has."""
    found = _absent.get(page_size)
    if found is None:
        found = _absent[page_size] = zero_page_digest(page_size) * LEAF_PAGES
    return found


def zero_leaf_digest(page_size: int) -> bytes:
    """Returns the digest of a leaf without a present page."""
    found = _zero_leaves.get(page_size)
    if found is None:
        found = _zero_leaves[page_size] = leaf_digest(absent_digests(page_size))
    return found


def facts_digest(versions: Buffer, marks: Buffer, present: Buffer) -> bytes:
    """Returns the digest of all 256 entries of a leaf, which audits cover besides its pages."""
    hasher = blake3(versions)
    hasher.update(marks)
    hasher.update(present)
    return hasher.digest(length=DIGEST_BYTES)


def root_digest(page_size: int, size: int, leaves: Iterable[tuple[int, bytes]]) -> bytes:
    """Returns the root over (leaf_no, digest), ascending. Leaves that equal the all-zero leaf are left out."""
    zero = zero_leaf_digest(page_size)
    pack = _ROOT_LEAF.pack
    body = b"".join(pack(leaf_no, digest) for leaf_no, digest in leaves if digest != zero)
    return _root((_ROOT_HEAD.pack(page_size, size), body))


def root_of_digests(digests: bytes, page_size: int, size: int) -> bytes:
    """Returns the root of a state of at most 256 pages, given their digests."""
    return root_digest(page_size, size, [(0, leaf_digest(digests + absent_digests(page_size)[len(digests) :]))])


def root_of_data(data: bytes, page_size: int) -> bytes:
    """Computes the root of a state of at most 256 pages."""
    pages = data + bytes(-len(data) % page_size)
    digests = page_digest(pages) if len(pages) == page_size else page_digests(pages, page_size)
    return root_of_digests(digests, page_size, len(data))


# ------------------------------------------------------------------
# Digests of all spaces in the order of their uids: the input of the digest of a whole state.
#
# They are in one array, so a million of them take 32 MB. Hashing them all takes a few milliseconds, however few have
# changed.

ROW_BYTES: Final = 8 + DIGEST_BYTES  # uid u64 (big-endian), digest
U8 = npt.NDArray[np.uint8]
U64 = npt.NDArray[np.uint64]


class DigestTable:
    """Digests by uid. One thread at a time."""

    def __init__(self, uids: U64 | None = None, digests: bytes = b"") -> None:
        """`uids` must ascend, and `digests` be in their order."""
        self._uids: U64 = np.empty(0, np.uint64) if uids is None else uids
        self._rows = _rows(self._uids, digests)

    def copy(self) -> DigestTable:
        """Returns an independent copy."""
        return DigestTable(self._uids, self._rows[:, 8:].tobytes())

    def __len__(self) -> int:
        return len(self._uids)

    def update(self, changed: Mapping[int, bytes], gone: Iterable[int] = ()) -> None:
        """Sets new or changed digests, and removes uids."""
        uids = np.array(sorted(changed), np.uint64)
        rows = _rows(uids, b"".join([changed[uid] for uid in uids.tolist()]))
        at = np.searchsorted(self._uids, uids)
        known = np.zeros(len(uids), bool)
        inside = at < len(self._uids)
        known[inside] = self._uids[at[inside]] == uids[inside]
        self._rows[at[known]] = rows[known]
        if not known.all():
            new = ~known
            self._rows = np.insert(self._rows, at[new], rows[new], axis=0)
            self._uids = np.insert(self._uids, at[new], uids[new])
        left = np.fromiter(gone, np.uint64)
        if len(left):
            stays = ~np.isin(self._uids, left)
            self._uids, self._rows = self._uids[stays], self._rows[stays]

    def feed(self, hasher: blake3) -> None:
        """Passes all rows to a hasher."""
        hasher.update(self._rows.data if len(self._rows) else b"")


def _rows(uids: U64, digests: bytes) -> U8:
    rows = np.empty((len(uids), ROW_BYTES), np.uint8)
    rows[:, :8] = uids.astype(">u8").view(np.uint8).reshape(-1, 8)
    rows[:, 8:] = np.frombuffer(digests, np.uint8).reshape(-1, DIGEST_BYTES)
    return rows

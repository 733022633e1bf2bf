"""Digests of pages, page table leaves and roots: 16 bytes of unkeyed, domain-separated BLAKE3 (see format.md).

A root is the digest of an entire state. It depends only on the page size, the size and the content. In particular, a
page that was filled with zeros and a page that was never written (an *absent* page) give the same root.
"""

from collections.abc import Callable, Iterable
from functools import partial
from struct import Struct as Layout
from typing import Final

from blake3 import blake3

Buffer = bytes | bytearray | memoryview

DIGEST_BYTES: Final = 16
LEAF_PAGES: Final = 256
BLAKE3_CHUNK_BYTES: Final = 1024
CHUNKED_UPDATE_BYTES_MAX: Final = 8 << 10
_ROOT_HEADER: Final = Layout(">QQ")  # page_size, size
_ROOT_LEAF: Final = Layout(">Q16s")  # leaf_no, leaf digest


def make_domain_hasher(context: str) -> Callable[[Iterable[Buffer]], bytes]:
    """Returns a hash function for `context`. Equal bytes have unrelated digests in different contexts."""
    return partial(_digest, blake3(derive_key_context=context))


def _digest(initial_hasher: blake3, parts: Iterable[Buffer]) -> bytes:
    hasher = initial_hasher.copy()
    for part in parts:
        # Small inputs are passed one chunk at a time. Given several, BLAKE3 releases the GIL, and reacquiring it takes
        # far longer than hashing. It also uses AVX-512, which slows down all code on a Skylake CPU by a third.
        if 2 * BLAKE3_CHUNK_BYTES <= len(part) <= CHUNKED_UPDATE_BYTES_MAX:
            for offset in range(0, len(part), BLAKE3_CHUNK_BYTES):
                hasher.update(part[offset : offset + BLAKE3_CHUNK_BYTES])
        else:
            hasher.update(part)
    return hasher.digest(length=DIGEST_BYTES)


_PAGE_HASHER: Final = blake3(derive_key_context="lastgood v1 page")
_hash_leaf = make_domain_hasher("lastgood v1 leaf")
_hash_root = make_domain_hasher("lastgood v1 root")
# These caches are keyed by page size.
_zero_page_cache: dict[int, bytes] = {}
_zero_leaf_cache: dict[int, bytes] = {}
_absent_digests_cache: dict[int, bytes] = {}


def page_digest(page: Buffer) -> bytes:
    """Digest of one page's bytes."""
    return _digest(_PAGE_HASHER, (page,))


def page_digests(pages: Buffer, page_size: int) -> bytes:
    """Splits `pages` into pages and returns their concatenated digests."""
    view = memoryview(pages)
    return digests_of(view[offset : offset + page_size] for offset in range(0, len(view), page_size))


def digests_of(pages: Iterable[Buffer]) -> bytes:
    """Returns the concatenated digests of `pages`. For many pages, this is faster than calling `page_digest`."""
    hasher = _PAGE_HASHER.copy()
    digests = []
    for page in pages:
        hasher.reset()
        hasher.update(page)
        digests.append(hasher.digest(length=DIGEST_BYTES))
    return b"".join(digests)


def leaf_digest(page_digests: Buffer) -> bytes:
    """Returns the digest of a leaf, given those of its 256 pages (4,096 bytes)."""
    return _hash_leaf((page_digests,))


def zero_page_digest(page_size: int) -> bytes:
    """Returns the digest of an absent page, which is that of a page of zeros."""
    digest = _zero_page_cache.get(page_size)
    if digest is None:
        digest = _zero_page_cache[page_size] = page_digest(bytes(page_size))
    return digest


def absent_digests(page_size: int) -> bytes:
    """Returns the concatenated page digests of a leaf whose pages are all absent."""
    digests = _absent_digests_cache.get(page_size)
    if digests is None:
        digests = _absent_digests_cache[page_size] = zero_page_digest(page_size) * LEAF_PAGES
    return digests


def zero_leaf_digest(page_size: int) -> bytes:
    """Returns the digest of a leaf whose pages are all absent."""
    digest = _zero_leaf_cache.get(page_size)
    if digest is None:
        digest = _zero_leaf_cache[page_size] = leaf_digest(absent_digests(page_size))
    return digest


def leaf_metadata_digest(versions: Buffer, marks: Buffer, present: Buffer) -> bytes:
    """Returns the digest of a leaf's per-page metadata (see page_table.py), which audits also compare."""
    hasher = blake3(versions)
    hasher.update(marks)
    hasher.update(present)
    return hasher.digest(length=DIGEST_BYTES)


def root_digest(page_size: int, size: int, leaves: Iterable[tuple[int, bytes]]) -> bytes:
    """Computes a root from (leaf number, digest) pairs in ascending order. Leaves of only zeros are skipped."""
    zero_digest = zero_leaf_digest(page_size)
    pack = _ROOT_LEAF.pack
    body = b"".join(pack(leaf_no, digest) for leaf_no, digest in leaves if digest != zero_digest)
    return _hash_root((_ROOT_HEADER.pack(page_size, size), body))


def root_of_digests(digests: bytes, page_size: int, size: int) -> bytes:
    """Returns the root of a state of `size` bytes and at most 256 pages, given the concatenated page digests."""
    padded_digests = digests + absent_digests(page_size)[len(digests) :]
    return root_digest(page_size, size, [(0, leaf_digest(padded_digests))])


def root_of_data(data: bytes, page_size: int) -> bytes:
    """Computes the root of a state of at most 256 pages."""
    pages = data + bytes(-len(data) % page_size)
    digests = page_digest(pages) if len(pages) == page_size else page_digests(pages, page_size)
    return root_of_digests(digests, page_size, len(data))

"""The manifest, which lists the leaves and chunks of a checkpoint by digest.

This module owns its format (format.md, "Manifest"). A manifest describes only replicated state, and contains
nothing local to the sender, such as slot numbers. All nodes therefore build the same manifest for the same request and
log index, and any of them can continue a transfer that another began.

A *leaf* is a block of 256 entries of a page table (leaf_entries.py). A *chunk* is a piece of the encoded metadata or of
the undo records.
"""

from collections.abc import Iterator
from struct import Struct as Layout
from typing import Final

import msgspec
import numpy as np

from lastgood_server.cluster.transfer.frames import InvalidTransferData
from lastgood_server.cluster.transfer.leaf_entries import entries_of
from lastgood_server.node.pages.digest import DIGEST_BYTES, absent_digests, leaf_digest, make_domain_hasher
from lastgood_server.node.pages.page_table import CompactLeaf, Leaf
from lastgood_server.node.state.roots import hash_leaf, page_digests_in
from lastgood_server.wal.checks import invariant

# These digests are 16 bytes of BLAKE3, domain-separated from those of pages, leaves and roots.
_hash_chunk = make_domain_hasher("lastgood 2026 transfer chunk v1")
_hash_manifest = make_domain_hasher("lastgood 2026 transfer manifest v1")


def chunk_digest(raw: bytes | memoryview) -> bytes:
    return _hash_chunk((raw,))


def manifest_digest(body: bytes | memoryview) -> bytes:
    return _hash_manifest((body,))


def space_list_digest(space_digests: bytes) -> bytes:
    """Returns the digest that identifies a HAVE_SPACES list in a manifest request. It is empty for an empty list."""
    return chunk_digest(space_digests) if space_digests else b""


MAGIC: Final = b"LGMF"
VERSION: Final = 1
# magic, version, 0, index, term, prev_index, prev_term, content digest, leaf count, chunk count
HEADER: Final = Layout(">4sHHQQQQ16sII")
invariant(HEADER.size == 64, "the manifest must match docs/internals/format.md", size=HEADER.size)

LEAF_ROW: Final = np.dtype(
    [
        ("digest", "u1", (16,)),
        ("meta", "u1", (16,)),  # the digest of the presence flags, versions and marks
        ("uid", "<u8"),  # the internal ID of the first space that uses the leaf
        ("leaf_no", "<u4"),
        ("page_shift", "u1"),  # log2 of the page size
        ("zero", "u1"),
        ("pages", "<u2"),  # the number of pages that are present
    ]
)
CHUNK_ROW: Final = np.dtype([("digest", "u1", (16,)), ("raw_bytes", "<u4"), ("purpose", "u1"), ("zero", "u1", (3,))])
invariant(LEAF_ROW.itemsize == 48 and CHUNK_ROW.itemsize == 24, "the manifest must match docs/internals/format.md")

CHUNK_BYTES: Final = 256 * 1024  # the maximum uncompressed size of a chunk
METADATA_CHUNK: Final = 0  # the purpose of a chunk that holds a part of the encoded state (state_wire.py)
UNDO_CHUNK: Final = 1  # the purpose of a chunk that holds undo records
PAGE_SHIFTS: Final = range(12, 17)  # log2 of the supported page sizes
# The receiver stores a manifest in one record (`PAYLOAD_BYTES_MAX` in wal/frame.py).
MANIFEST_BYTES_MAX: Final = 1 << 30


_LEAF_ROW_LAYOUT: Final = Layout("<16s16sQIBxH")
_CHUNK_ROW_LAYOUT: Final = Layout("<16sIB3x")


def chunk_row(raw: bytes, purpose: int) -> bytes:
    """Returns the manifest row of a chunk."""
    return _CHUNK_ROW_LAYOUT.pack(chunk_digest(raw), len(raw), purpose)


def chunk_rows(chunks: np.ndarray) -> Iterator[tuple[bytes, int, int]]:
    """Yields the digest, size and purpose of each chunk."""
    return _CHUNK_ROW_LAYOUT.iter_unpack(chunks.tobytes())


class Manifest(msgspec.Struct, frozen=True, eq=False):
    """Lists the parts of one checkpoint.

    Each distinct leaf appears once, and its position is its ID. The `uid` and `leaf_no` of its row identify the leaf's
    first use, so that a receiver that has this space can request only the newer entries.
    """

    index: int
    term: int
    prev_index: int  # Raft also needs the index and term of the preceding entry.
    prev_term: int
    content: bytes  # the state's digest, which the Raft message also carries (node/checkpoint/content_digest.py)
    leaves: np.ndarray  # rows of LEAF_ROW
    chunks: np.ndarray  # rows of CHUNK_ROW
    digest: bytes  # the digest of the manifest itself

    @property
    def encoded_bytes(self) -> int:
        return DIGEST_BYTES + HEADER.size + self.leaves.nbytes + self.chunks.nbytes

    def leaf_rows(self) -> Iterator[tuple[bytes, bytes, int, int, int, int]]:
        """Yields the digest, metadata digest, uid, leaf number, log2 of the page size and page count of each leaf."""
        return _LEAF_ROW_LAYOUT.iter_unpack(self.leaves.tobytes())


def build_manifest(
    *,
    index: int,
    term: int,
    prev_index: int,
    prev_term: int,
    content: bytes,
    leaves: np.ndarray,
    chunks: np.ndarray,
) -> Manifest:
    invariant(leaves.dtype == LEAF_ROW and chunks.dtype == CHUNK_ROW, "a manifest must consist of leaf and chunk rows")
    invariant(len(content) == DIGEST_BYTES, "the content digest must have 16 bytes", content=content)
    manifest = Manifest(index, term, prev_index, prev_term, content, leaves, chunks, b"")
    return msgspec.structs.replace(manifest, digest=manifest_digest(_encode_body(manifest)))


def encode_manifest(manifest: Manifest) -> bytes:
    """Encodes a manifest as its 16-byte digest, header, leaf rows and chunk rows."""
    return manifest.digest + _encode_body(manifest)


def _encode_body(manifest: Manifest) -> bytes:
    log_position = (manifest.index, manifest.term, manifest.prev_index, manifest.prev_term)
    header = HEADER.pack(MAGIC, VERSION, 0, *log_position, manifest.content, len(manifest.leaves), len(manifest.chunks))
    return header + manifest.leaves.tobytes() + manifest.chunks.tobytes()


def decode_manifest(raw: bytes | bytearray | memoryview) -> Manifest:
    """Decodes a manifest and verifies its digest. Raises InvalidTransferData."""
    if len(raw) < DIGEST_BYTES + HEADER.size:
        raise InvalidTransferData(f"truncated manifest of {len(raw)} bytes")
    digest = bytes(raw[:DIGEST_BYTES])
    body = memoryview(raw)[DIGEST_BYTES:]
    magic, version, flags, index, term, prev_index, prev_term, content, leaf_count, chunk_count = HEADER.unpack_from(
        body
    )
    if magic != MAGIC or version != VERSION or flags != 0:
        raise InvalidTransferData(
            f"manifest {magic!r} version {version} flags {flags}, expected {MAGIC!r} version {VERSION}"
        )
    if manifest_digest(body) != digest:
        raise InvalidTransferData("manifest digest mismatch")
    chunks_offset = HEADER.size + leaf_count * LEAF_ROW.itemsize
    if len(body) != chunks_offset + chunk_count * CHUNK_ROW.itemsize:
        raise InvalidTransferData(
            f"the manifest size {len(body)} does not match its {leaf_count} leaves and {chunk_count} chunks"
        )
    leaves = np.frombuffer(body, LEAF_ROW, leaf_count, HEADER.size)
    chunks = np.frombuffer(body, CHUNK_ROW, chunk_count, chunks_offset)
    are_page_sizes_valid = np.isin(leaves["page_shift"], list(PAGE_SHIFTS)).all()
    if not are_page_sizes_valid or (chunks["raw_bytes"] > CHUNK_BYTES).any():
        raise InvalidTransferData("manifest rows have an invalid page or chunk size")
    return Manifest(index, term, prev_index, prev_term, content, leaves, chunks, digest)


def leaf_row(leaf: Leaf, uid: int, leaf_no: int) -> tuple[bytes, bytes]:
    """Returns the manifest row of a frozen leaf, and its key, which is its digest followed by its metadata digest."""
    digest = _compact_leaf_digest(leaf) if isinstance(leaf, CompactLeaf) else hash_leaf(leaf.heap, leaf)
    entries = entries_of(leaf)
    page_shift = leaf.heap.page_size.bit_length() - 1
    meta_digest = entries.meta_digest()
    return _LEAF_ROW_LAYOUT.pack(
        digest, meta_digest, uid, leaf_no, page_shift, entries.present.count(1)
    ), digest + meta_digest


def _compact_leaf_digest(leaf: CompactLeaf) -> bytes:
    """Returns the digest of a compact leaf without expanding it to a full block."""
    slots = memoryview(leaf.packed_slots).cast("I").tolist()
    heap = leaf.heap
    return leaf.digest or leaf_digest(
        page_digests_in(heap, slots) + absent_digests(heap.page_size)[len(slots) * DIGEST_BYTES :]
    )

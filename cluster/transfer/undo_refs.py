"""Encodes undo chunks with digests in place of whole pages (docs/internals/format.md, "Transfer frame", REFS).

A lagging receiver often still has the pages that later became before-images, and fills them in itself. The other bytes
of a chunk, its *literals*, are sent unchanged.
"""

from collections.abc import Callable
from struct import Struct as Layout
from typing import Final

import numpy as np

from lastgood_server.cluster.transfer.frames import InvalidTransferData
from lastgood_server.cluster.transfer.manifest import PAGE_SHIFTS
from lastgood_server.node.pages.digest import DIGEST_BYTES, page_digest

REFS_HEADER: Final = Layout(">IBBH")  # bytes after this header, log2 of the page size, 0, number of omitted pages


def encode_refs(raw: bytes, page_size: int, page_offsets: list[int]) -> bytes:
    """Encodes a chunk with digests in place of the pages at `page_offsets`."""
    literals = []
    literal_start = 0
    for start in page_offsets:
        literals.append(raw[literal_start:start])
        literal_start = start + page_size
    literals.append(raw[literal_start:])
    offsets = np.array(page_offsets, "<u4").tobytes()
    digests = b"".join([page_digest(memoryview(raw)[start : start + page_size]) for start in page_offsets])
    body = b"".join((offsets, digests, *literals))
    return REFS_HEADER.pack(len(body), page_size.bit_length() - 1, 0, len(page_offsets)) + body


# Takes a page size and digests. Returns the pages, or None if this node lacks any of them.
FindPages = Callable[[int, np.ndarray], list[memoryview] | None]


def decode_refs(body: memoryview, chunk_sizes: list[int], find_pages: FindPages) -> list[bytes | None]:
    """Decodes the chunks of a REFS body, and fills in their pages. A chunk is None if any of its pages is missing.

    Raises InvalidTransferData if the body is malformed. The caller must verify the digest of each chunk.
    """
    chunks: list[bytes | None] = []
    offset = 0
    for chunk_bytes in chunk_sizes:
        if len(body) - offset < REFS_HEADER.size:
            raise InvalidTransferData("references end with a truncated header")
        length, page_shift, reserved, page_count = REFS_HEADER.unpack_from(body, offset)
        offset += REFS_HEADER.size
        if page_shift not in PAGE_SHIFTS or reserved or length > len(body) - offset:
            raise InvalidTransferData(f"invalid header for {page_count} page references in {length} bytes")
        chunks.append(
            _restore_chunk(body[offset : offset + length], chunk_bytes, 1 << page_shift, page_count, find_pages)
        )
        offset += length
    if offset != len(body):
        raise InvalidTransferData(f"{len(body) - offset} unexpected bytes follow the last reference")
    return chunks


def _restore_chunk(
    body: memoryview, chunk_bytes: int, page_size: int, page_count: int, find_pages: FindPages
) -> bytes | None:
    """Interleaves a chunk's literal bytes with local pages. Returns None if a page is missing."""
    literals_start = page_count * (4 + DIGEST_BYTES)
    literal_bytes = len(body) - literals_start
    if literal_bytes < 0 or literal_bytes + page_count * page_size != chunk_bytes:
        raise InvalidTransferData(
            f"{page_count} pages and {literal_bytes} literal bytes do not form a chunk of {chunk_bytes} bytes"
        )
    offsets = np.frombuffer(body, "<u4", page_count).astype(np.int64)
    if page_count:
        pages_overlap = (np.diff(offsets) < page_size).any()
        if pages_overlap or offsets[-1] + page_size > chunk_bytes:
            raise InvalidTransferData("the page references overlap or exceed the chunk")
    digests = np.frombuffer(body, np.uint8, page_count * DIGEST_BYTES, 4 * page_count).reshape(page_count, DIGEST_BYTES)
    pages = find_pages(page_size, digests) if page_count else []
    if pages is None:
        return None
    parts: list[memoryview] = []
    restored_bytes = 0
    literal_offset = literals_start
    for offset, page in zip(offsets.tolist(), pages, strict=True):
        parts += [body[literal_offset : literal_offset + offset - restored_bytes], page]
        literal_offset += offset - restored_bytes
        restored_bytes = offset + page_size
    parts.append(body[literal_offset:])
    return b"".join(parts)

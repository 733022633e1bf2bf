"""The frames of snapshot transfers and page repairs. This module owns their format (format.md, "Transfer frame").

Headers are big-endian. Numeric columns in bodies are little-endian, so that NumPy can read them in place. A CRC-32
protects headers and most bodies. Pages and chunks are instead verified by their BLAKE3 digests, which the receiver
already has.

The package docstring defines leaves, chunks and packed spaces.
"""

import enum
import zlib
from struct import Struct as Layout
from typing import Final

import msgspec
import numpy as np

from lastgood_server.node.pages.digest import DIGEST_BYTES
from lastgood_server.wal.checks import invariant

MAGIC: Final = b"LGBK"
VERSION: Final = 1
HEADER: Final = Layout(">4sBBBBIIII")  # magic, version, kind, codec, 0, request, body bytes, body crc, header crc
invariant(HEADER.size == 24, "the transfer frame header must match docs/internals/format.md", size=HEADER.size)
_HEADER_CRC_OFFSET: Final = 20

BASELINE_FRAME_BYTES: Final = 256 * 1024  # Every sender supports this many bytes of pages per frame.
# This release supports more, and says so in WELCOME. A frame of nearly 1 MiB would fill the request window, so the
# connection would be idle while the frame is verified.
PAGES_BYTES_MAX: Final = 512 * 1024
# The size of a HAVE_SPACES frame. Each one gets a response, so that a slow link does not time out.
SPACES_FRAME_BYTES: Final = 64 * 1024
SPACES_BYTES_MAX: Final = 64 << 20  # all HAVE_SPACES frames together, enough for four million spaces
SAVE_PURPOSE: Final = "save"  # in the HELLO of `lastgood cluster save`
BODY_BYTES_MAX: Final = 1024 * 1024  # A header that announces a larger body is invalid.
LEAF_REQUEST: Final = np.dtype([("leaf", "<u4"), ("since", "<u8")])
# A request for a page to repair: its digest, and where it was last seen. A uid of 0 means that this is unknown.
REPAIR_REQUEST_ROW: Final = np.dtype([("digest", "u1", 16), ("uid", "<u8"), ("page", "<u8"), ("version", "<u8")])


class FrameKind(enum.IntEnum):
    """The type of a frame. The receiver of a transfer sends the odd kinds, and the sender responds with even ones."""

    HELLO = 1
    WELCOME = 2
    GET_MANIFEST = 3
    MANIFEST = 4
    GET_LEAVES = 5
    LEAVES = 6
    GET_CHUNKS = 7
    CHUNKS = 8
    # Kinds 9 and 10, which addressed pages by leaf and position, are no longer used.
    PING = 11
    WAIT = 12  # says that the response is still being prepared; also the response to PING
    BYE = 13  # releases the checkpoint, after all data is durable or after a TELL with a reason to stop
    REFUSED = 14
    TELL = 15  # reports the receiver's progress, and has no response
    FIND_PAGES = 17  # requests pages by digest for a repair, without a checkpoint
    FOUND_PAGES = 18
    # Kinds 19 and 20, which pinned pages without fetching a manifest, are no longer used.
    GET_PAGES = 21
    PAGES = 22
    GET_REFS = 23  # requests chunks of undo records, with digests in place of whole pages
    REFS = 24
    HAVE_SPACES = 25  # lists the digests of the receiver's packed spaces before GET_MANIFEST
    QUERY = 27  # a query of a cluster save (cluster/saving/messages.py)
    RESPONSE = 28  # a part of the response, framed like a part of a manifest


class PageCodec(enum.IntEnum):
    RAW = 0
    LZ4 = 1
    ZSTD = 2


class InvalidTransferData(Exception):
    """Raised if received bytes are corrupt or violate the protocol."""


class Header(msgspec.Struct, frozen=True):
    kind: FrameKind
    codec: PageCodec
    request: int  # the request's ID, which the response echoes
    body_bytes: int
    body_crc: int


class TransferHello(msgspec.Struct, frozen=True):
    """The receiver's first frame. `transfer` is the transfer's ID, which is the same on all of its connections."""

    cluster_id: str
    node: str
    transfer: str
    purpose: str


class Welcome(msgspec.Struct, frozen=True, omit_defaults=True):
    """The sender's first response, which lists its capabilities. The defaults are those of older releases."""

    node: str
    codecs: tuple[str, ...] = ("raw", "lz4")
    pages_bytes: int = BASELINE_FRAME_BYTES  # the maximum size of the pages in one response


class GetManifest(msgspec.Struct, frozen=True, omit_defaults=True):
    """Requests the manifest that the receiver already has or, failing that, the newest one from `index_min` on."""

    index_min: int
    have: bytes  # the digest of the receiver's manifest, or empty
    without: bytes = b""  # the digest of the HAVE_SPACES list, whose spaces the sender may omit
    row_blocks: int = 0  # the version of row blocks (row_blocks.py), without which a sender of 0.13.0 uses none


class ReceiverProgress(msgspec.Struct, frozen=True, omit_defaults=True):
    """The body of TELL: the receiver's progress, for the sender's list of transfers."""

    total_bytes: int
    done_bytes: int
    reason: str = ""  # why the receiver cannot continue; if it is set, a BYE follows


class RefusedBody(msgspec.Struct, frozen=True):
    """The reason for a refusal.

    `code` is `wrong_cluster`, `wrong_certificate`, `not_a_member` (for a query), `not_yet` (the sender cannot provide
    such a checkpoint or response now) or `gone` (the receiver must request a new manifest).
    """

    code: str
    detail: str


ControlBody = TransferHello | Welcome | GetManifest | RefusedBody | ReceiverProgress
CONTROL_BODY_TYPES: Final[dict[FrameKind, type[ControlBody]]] = {
    FrameKind.HELLO: TransferHello,
    FrameKind.WELCOME: Welcome,
    FrameKind.GET_MANIFEST: GetManifest,
    FrameKind.REFUSED: RefusedBody,
    FrameKind.TELL: ReceiverProgress,
}
_encode = msgspec.msgpack.Encoder().encode

# Pages and chunks have no CRC, because their digests are stronger. A part of a manifest has one, although the manifest
# has a digest too, because a CRC detects corruption before all parts have arrived.
KINDS_WITHOUT_CRC: Final = frozenset({FrameKind.PAGES, FrameKind.CHUNKS})


def encode_header(
    kind: FrameKind, request_id: int, body_bytes: int, body_crc: int = 0, codec: PageCodec = PageCodec.RAW
) -> bytes:
    header = HEADER.pack(MAGIC, VERSION, kind, codec, 0, request_id, body_bytes, body_crc, 0)
    return header[:_HEADER_CRC_OFFSET] + zlib.crc32(header[:_HEADER_CRC_OFFSET]).to_bytes(4, "big")


def encode_frame(kind: FrameKind, request_id: int, body: bytes = b"", codec: PageCodec = PageCodec.RAW) -> bytes:
    """Encodes a header and its body. A response has the `request_id` of its request."""
    crc = 0 if kind in KINDS_WITHOUT_CRC else zlib.crc32(body)
    return encode_header(kind, request_id, len(body), crc, codec) + body


def encode_control(kind: FrameKind, body: ControlBody, request_id: int = 0) -> bytes:
    return encode_frame(kind, request_id, _encode(body))


def decode_header(raw: bytes | bytearray | memoryview) -> Header:
    """Decodes and verifies a header. Raises InvalidTransferData."""
    magic, version, kind, codec, reserved, request_id, body_bytes, body_crc, header_crc = HEADER.unpack_from(raw)
    if magic != MAGIC:
        raise InvalidTransferData(f"frame magic {magic!r}, expected {MAGIC!r}")
    if version != VERSION:
        raise InvalidTransferData(f"unsupported frame version {version}, expected {VERSION}")
    if header_crc != zlib.crc32(bytes(raw[:_HEADER_CRC_OFFSET])):
        raise InvalidTransferData("frame header checksum mismatch")
    if body_bytes > BODY_BYTES_MAX or reserved != 0:
        raise InvalidTransferData(f"invalid header for a frame of {body_bytes} bytes (the limit is {BODY_BYTES_MAX})")
    try:
        return Header(FrameKind(kind), PageCodec(codec), request_id, body_bytes, body_crc)
    except ValueError as error:
        raise InvalidTransferData(f"unknown frame kind {kind} or codec {codec}") from error


def check_body(header: Header, body: bytes | bytearray | memoryview) -> None:
    """Raises InvalidTransferData if the body's length or checksum does not match the header."""
    if len(body) != header.body_bytes:
        raise InvalidTransferData(f"the body has {len(body)} bytes, but its header declares {header.body_bytes}")
    if header.kind not in KINDS_WITHOUT_CRC and zlib.crc32(body) != header.body_crc:
        raise InvalidTransferData(f"checksum mismatch in a {header.kind.name} frame")


def decode_control(kind: FrameKind, body: bytes | bytearray | memoryview) -> ControlBody:
    """Decodes the body of a frame whose kind is in `CONTROL_BODY_TYPES`. Raises InvalidTransferData."""
    try:
        return msgspec.msgpack.decode(body, type=CONTROL_BODY_TYPES[kind])
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise InvalidTransferData(f"invalid body in a {kind.name} frame: {error}") from error


# A manifest part begins with the total size and its offset. A total of 0 means that the receiver's manifest is current.
MANIFEST_PART: Final = Layout(">QQ")


def encode_wait(request_id: int, progress: int) -> bytes:
    """Encodes a WAIT frame. The counter `progress` increases as long as the sender makes progress."""
    return encode_frame(FrameKind.WAIT, request_id, progress.to_bytes(8, "big"))


def encode_manifest_part(total_bytes: int, offset: int, part: bytes | memoryview) -> bytes:
    return MANIFEST_PART.pack(total_bytes, offset) + bytes(part)


def decode_manifest_part(body: bytes | memoryview) -> tuple[int, int, memoryview]:
    """Returns (total bytes, offset, part). Raises InvalidTransferData."""
    if len(body) < MANIFEST_PART.size:
        raise InvalidTransferData(f"truncated manifest part of {len(body)} bytes")
    total_bytes, offset = MANIFEST_PART.unpack_from(body)
    part = memoryview(body)[MANIFEST_PART.size :]
    if offset + len(part) > total_bytes:
        raise InvalidTransferData(f"manifest part ends at {offset + len(part)} of {total_bytes}")
    return total_bytes, offset, part


PAGE_SHIFT_HEADER: Final = Layout(">B")  # log2 of the page size


def encode_page_requests(page_size: int, digests: np.ndarray) -> bytes:
    """Encodes a GET_PAGES body from rows of 16-byte digests. The pages must fit in one frame."""
    return PAGE_SHIFT_HEADER.pack(page_size.bit_length() - 1) + digests.tobytes()


def decode_page_requests(body: bytes | memoryview) -> tuple[int, np.ndarray]:
    """Returns (page size, digests as rows of 16 bytes). Raises InvalidTransferData."""
    page_size, raw = _split_page_size(body, DIGEST_BYTES, PAGES_BYTES_MAX, "GET_PAGES")
    return page_size, np.frombuffer(raw, np.uint8).reshape(-1, DIGEST_BYTES)


def bitmap_bytes(page_count: int) -> int:
    """Returns the size of the bitmap at the end of a PAGES body, which has one bit for each requested page."""
    return (page_count + 7) // 8


def encode_bitmap(is_included: np.ndarray) -> bytes:
    """Encodes the bitmap of a PAGES body: bit n mod 8 of byte n / 8 is set if page n is included."""
    return np.packbits(is_included, bitorder="little").tobytes()


def split_pages(body: memoryview, page_count: int) -> tuple[np.ndarray, memoryview]:
    """Splits a PAGES body into a mask of the included pages and their still compressed bytes.

    Raises InvalidTransferData.
    """
    bitmap_size = bitmap_bytes(page_count)
    if len(body) < bitmap_size:
        raise InvalidTransferData(f"a PAGES body of {len(body)} bytes is too short for {page_count} pages")
    bits = np.unpackbits(np.frombuffer(body[len(body) - bitmap_size :], np.uint8), bitorder="little")
    if bits[page_count:].any():
        raise InvalidTransferData("the PAGES bitmap lists pages that were not requested")
    return bits[:page_count].astype(bool), body[: len(body) - bitmap_size]


def _split_page_size(
    body: bytes | memoryview, row_bytes: int, bytes_max: int, kind_name: str
) -> tuple[int, memoryview]:
    """Splits a request for pages into its page size and its rows, of which there is one per page.

    Raises InvalidTransferData if it is malformed, or requests more than `bytes_max` bytes of pages.
    """
    page_shift = body[0] if len(body) else 0
    rows = memoryview(body)[PAGE_SHIFT_HEADER.size :]
    page_count, extra_bytes = divmod(len(rows), row_bytes)
    is_well_formed = 12 <= page_shift <= 16 and page_count > 0 and extra_bytes == 0
    if not is_well_formed or page_count << page_shift > bytes_max:
        raise InvalidTransferData(
            f"invalid {kind_name} request of {len(rows)} bytes for pages of {1 << min(page_shift, 63)} bytes"
        )
    return 1 << page_shift, rows


def encode_repair_requests(page_size: int, requests: np.ndarray) -> bytes:
    """Encodes a FIND_PAGES body from rows of `REPAIR_REQUEST_ROW`. The pages must fit in one frame."""
    return (
        PAGE_SHIFT_HEADER.pack(page_size.bit_length() - 1)
        + np.ascontiguousarray(requests, REPAIR_REQUEST_ROW).tobytes()
    )


def decode_repair_requests(body: bytes | memoryview) -> tuple[int, np.ndarray]:
    """Decodes a FIND_PAGES body into its page size and rows of `REPAIR_REQUEST_ROW`. Raises InvalidTransferData."""
    page_size, rows = _split_page_size(body, REPAIR_REQUEST_ROW.itemsize, BASELINE_FRAME_BYTES, "FIND_PAGES")
    return page_size, np.frombuffer(rows, REPAIR_REQUEST_ROW)


def encode_found_pages(pages: list[bytes | None]) -> bytes:
    """Encodes a FOUND_PAGES body: one flag byte for each requested page, followed by the pages that were found."""
    return bytes(page is not None for page in pages) + b"".join(page for page in pages if page is not None)


def decode_found_pages(body: bytes | bytearray | memoryview, count: int, page_size: int) -> list[bytes | None]:
    """Decodes a FOUND_PAGES body for `count` requested pages, with None for each missing one.

    Raises InvalidTransferData.
    """
    flags = bytes(body[:count])
    offset = count
    are_flags_valid = len(flags) == count and set(flags) <= {0, 1}
    if not are_flags_valid or len(body) != count + sum(flags) * page_size:
        raise InvalidTransferData(
            f"invalid FOUND_PAGES body of {len(body)} bytes for {count} pages of size {page_size}"
        )
    pages: list[bytes | None] = []
    for is_found in flags:
        pages.append(bytes(body[offset : offset + page_size]) if is_found else None)
        offset += page_size * is_found
    return pages


def encode_leaf_requests(leaf_ids: np.ndarray, since: np.ndarray) -> bytes:
    """Encodes a GET_LEAVES body. For each leaf, it requests the entries above version `since`, or all if that is 0."""
    requests = np.empty(len(leaf_ids), LEAF_REQUEST)
    requests["leaf"] = leaf_ids
    requests["since"] = since
    return requests.tobytes()


def decode_leaf_requests(body: bytes | memoryview) -> np.ndarray:
    return _decode_column(body, LEAF_REQUEST, "GET_LEAVES")


REFS_BODY_HEADER: Final = Layout(">I")  # the uncompressed size


def encode_refs_body(raw_bytes: int, compressed: bytes | memoryview) -> bytes:
    """Encodes a REFS body: the uncompressed size, followed by the chunks in the frame's codec."""
    return REFS_BODY_HEADER.pack(raw_bytes) + bytes(compressed)


def decode_refs_body(body: bytes | memoryview) -> tuple[int, memoryview]:
    """Returns the uncompressed size and the compressed chunks of a REFS body. Raises InvalidTransferData."""
    if len(body) < REFS_BODY_HEADER.size:
        raise InvalidTransferData(f"truncated REFS body of {len(body)} bytes")
    (raw_bytes,) = REFS_BODY_HEADER.unpack_from(body)
    if raw_bytes > BODY_BYTES_MAX:
        raise InvalidTransferData(f"a REFS body decompresses to {raw_bytes} bytes (the limit is {BODY_BYTES_MAX})")
    return raw_bytes, memoryview(body)[REFS_BODY_HEADER.size :]


def encode_chunk_requests(chunk_numbers: np.ndarray) -> bytes:
    return np.asarray(chunk_numbers, "<u4").tobytes()


def decode_chunk_requests(body: bytes | memoryview) -> np.ndarray:
    return _decode_column(body, np.dtype("<u4"), "GET_CHUNKS")


def _decode_column(body: bytes | memoryview, dtype: np.dtype, kind_name: str) -> np.ndarray:
    if len(body) == 0 or len(body) % dtype.itemsize:
        raise InvalidTransferData(f"body of {kind_name} has {len(body)} bytes, not a multiple of {dtype.itemsize}")
    return np.frombuffer(body, dtype)

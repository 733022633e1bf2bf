"""Byte format of state transfers between nodes. This file owns it (docs/format.md, table "transfer frame").

Headers are big-endian. Columns of numbers inside bodies are little-endian, because NumPy reads them in place. CRC-32
protects headers and control bodies. Pages and chunks are verified by their BLAKE3 digests, which the receiver already
has.
"""

from __future__ import annotations

import enum
import zlib
from struct import Struct as Layout
from typing import Final

import lz4.block
import msgspec
import numpy as np
import zstandard

from lastgood_server.node.pages.digest import DIGEST_BYTES
from lastgood_server.wal.checks import invariant

# ------------------------------------------------------------------
# Headers, control bodies, and bodies of each kind.

MAGIC: Final = b"LGBK"
VERSION: Final = 1
HEADER: Final = Layout(">4sBBBBIIII")  # magic, version, kind, codec, 0, request, body bytes, body crc, header crc
invariant(HEADER.size == 24, "docs/format.md, table transfer frame", size=HEADER.size)
_HEADER_CRC_AT: Final = 20

FRAME_BYTES: Final = 256 * 1024  # page bytes that every sender can answer in one frame …
# … and that this sender can; WELCOME says so. Nearly a MiB would fill the window, and a single connection would stand
# still while its answer is verified.
PAGES_BYTES_MAX: Final = 512 * 1024
SPACES_FRAME_BYTES: Final = 64 * 1024  # of HAVE_SPACES; each frame is answered, so that a slow link is not silent
SPACES_BYTES_MAX: Final = 64 << 20  # of all these frames: four million spaces
BODY_BYTES_MAX: Final = 1024 * 1024  # for any frame; a header with more is damaged
LEAF_ASK: Final = np.dtype([("leaf", "<u4"), ("since", "<u8")])
# Request for a page that a node has lost: its digest, and where its bytes were last seen (uid 0 = unknown).
WANT: Final = np.dtype([("digest", "u1", 16), ("uid", "<u8"), ("page", "<u8"), ("version", "<u8")])


class FrameKind(enum.IntEnum):
    """Kinds of frames. Odd ones go from receiver to sender, even ones back."""

    HELLO = 1
    WELCOME = 2
    GET_MANIFEST = 3
    MANIFEST = 4
    GET_LEAVES = 5
    LEAVES = 6
    GET_CHUNKS = 7
    CHUNKS = 8
    # 9 and 10 once named pages by leaf and position.
    PING = 11
    WAIT = 12  # the sender is still working on the answer, see `encode_wait`; also the answer to PING
    BYE = 13  # the receiver has everything durably, or has told why it stops: the checkpoint is released
    REFUSED = 14
    TELL = 15  # how much will be requested; has no answer
    FIND_PAGES = 17  # pages by digest, wherever the sender finds them: for repair, without a checkpoint
    FOUND_PAGES = 18
    GET_HOLDINGS = 19  # asks the sender to keep its present pages, which will then be requested by digest
    HOLDINGS = 20
    GET_PAGES = 21
    PAGES = 22
    GET_REFS = 23  # chunks of undo records, with digests in place of whole pages
    REFS = 24
    HAVE_SPACES = 25  # digests of small spaces that the receiver has, before GET_MANIFEST; answered by WAIT


class PageCodec(enum.IntEnum):
    RAW = 0
    LZ4 = 1
    ZSTD = 2


class Damaged(Exception):
    """Raised for received bytes that were damaged on the way, or that break the protocol. The connection is closed."""


class Header(msgspec.Struct, frozen=True):
    kind: FrameKind
    codec: PageCodec
    request: int
    body_bytes: int
    body_crc: int


class TransferHello(msgspec.Struct, frozen=True):
    """First frame of the receiver. `transfer` is the transfer's id, the same on all its connections."""

    cluster_id: str
    node: str
    transfer: str
    purpose: str


class Welcome(msgspec.Struct, frozen=True, omit_defaults=True):
    """First answer of the sender. `codecs`: compression that it supports; older senders, which don't tell, have these
    two. `pages_bytes`: most page bytes that it answers in one frame. `takes_spaces`: it understands HAVE_SPACES."""

    node: str
    codecs: tuple[str, ...] = ("raw", "lz4")
    pages_bytes: int = FRAME_BYTES
    takes_spaces: bool = False


class GetManifest(msgspec.Struct, frozen=True, omit_defaults=True):
    """Request for a checkpoint: the one with digest `have` if the sender still has it, else its newest from `index_min`
    on. `without`: digest of the list of spaces that the receiver has, which the checkpoint only needs to name.
    `row_blocks`: the highest version of row blocks that the receiver can read, or 0."""

    index_min: int
    have: bytes
    without: bytes = b""
    row_blocks: int = 0

    @property
    def takes_blocks(self) -> bool:
        return self.row_blocks > 0


class GetHoldings(msgspec.Struct, frozen=True):
    """Request to keep the sender's present pages, whatever their index. The receiver needs pages of the manifest `have`
    at `index`."""

    index: int
    have: bytes


class Holdings(msgspec.Struct, frozen=True):
    """Answer to GetHoldings. `index`: of the state whose pages the sender keeps."""

    index: int


class Tell(msgspec.Struct, frozen=True, omit_defaults=True):
    """Amount that the receiver lacks, in page bytes, for the sender's list of transfers. `reason`: why the receiver
    can't go on; a BYE follows."""

    total_bytes: int
    done_bytes: int
    reason: str = ""


class RefusedBody(msgspec.Struct, frozen=True):
    """Reason of a refusal. `code`: `wrong_cluster`, `wrong_certificate`, `not_yet` (no checkpoint of that index yet),
    `gone` (the manifest must be requested again)."""

    code: str
    detail: str


ControlBody = TransferHello | Welcome | GetManifest | GetHoldings | Holdings | RefusedBody | Tell
CONTROL: Final[dict[FrameKind, type[ControlBody]]] = {
    FrameKind.HELLO: TransferHello,
    FrameKind.WELCOME: Welcome,
    FrameKind.GET_MANIFEST: GetManifest,
    FrameKind.REFUSED: RefusedBody,
    FrameKind.TELL: Tell,
    FrameKind.GET_HOLDINGS: GetHoldings,
    FrameKind.HOLDINGS: Holdings,
}
_encode = msgspec.msgpack.Encoder().encode

# Pages and chunks have no CRC, because their digests are stronger. A part of a manifest has one, although the manifest
# has a digest too: a CRC finds damage before all parts have arrived.
WITHOUT_CRC: Final = frozenset({FrameKind.PAGES, FrameKind.CHUNKS})


def encode_header(
    kind: FrameKind, request: int, body_bytes: int, body_crc: int = 0, codec: PageCodec = PageCodec.RAW
) -> bytes:
    head = HEADER.pack(MAGIC, VERSION, kind, codec, 0, request, body_bytes, body_crc, 0)
    return head[:_HEADER_CRC_AT] + zlib.crc32(head[:_HEADER_CRC_AT]).to_bytes(4, "big")


def encode_frame(kind: FrameKind, request: int, body: bytes = b"", codec: PageCodec = PageCodec.RAW) -> bytes:
    """Packs header and body. The answer repeats the number `request`."""
    crc = 0 if kind in WITHOUT_CRC else zlib.crc32(body)
    return encode_header(kind, request, len(body), crc, codec) + body


def encode_control(kind: FrameKind, body: ControlBody, request: int = 0) -> bytes:
    return encode_frame(kind, request, _encode(body))


def decode_header(raw: bytes | bytearray | memoryview) -> Header:
    """Unpacks and verifies a header. Raises Damaged."""
    magic, version, kind, codec, zero, request, body_bytes, body_crc, crc = HEADER.unpack_from(raw)
    if magic != MAGIC:
        raise Damaged(f"frame magic {magic!r}, expected {MAGIC!r}")
    if version != VERSION:
        raise Damaged(f"unsupported frame version {version}, expected {VERSION}")
    if crc != zlib.crc32(bytes(raw[:_HEADER_CRC_AT])):
        raise Damaged("frame header checksum mismatch")
    if body_bytes > BODY_BYTES_MAX or zero != 0:
        raise Damaged(f"frame of {body_bytes} bytes, at most {BODY_BYTES_MAX}")
    try:
        return Header(FrameKind(kind), PageCodec(codec), request, body_bytes, body_crc)
    except ValueError as error:
        raise Damaged(f"frame kind {kind} codec {codec}") from error


def check_body(header: Header, body: bytes | bytearray | memoryview) -> None:
    """Raises Damaged if the body is not the one that the header was made for."""
    if len(body) != header.body_bytes:
        raise Damaged(f"body of {len(body)} bytes, header says {header.body_bytes}")
    if header.kind not in WITHOUT_CRC and zlib.crc32(body) != header.body_crc:
        raise Damaged(f"checksum mismatch in a {header.kind.name} frame")


def decode_control(kind: FrameKind, body: bytes | bytearray | memoryview) -> ControlBody:
    """Unpacks the body of a kind in `CONTROL`. Raises Damaged."""
    try:
        return msgspec.msgpack.decode(body, type=CONTROL[kind])
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise Damaged(f"body of {kind.name}: {error}") from error


# Head of a manifest part: total bytes, offset. Total 0 means: the manifest that the receiver has.
MANIFEST_PART: Final = Layout(">QQ")


def encode_wait(request: int, steps: int) -> bytes:
    """Packs the notice that the answer is still being made. `steps` grows while the sender makes progress."""
    return encode_frame(FrameKind.WAIT, request, steps.to_bytes(8, "big"))


def encode_manifest_part(total: int, offset: int, part: bytes | memoryview) -> bytes:
    return MANIFEST_PART.pack(total, offset) + bytes(part)


def decode_manifest_part(body: bytes | memoryview) -> tuple[int, int, memoryview]:
    """Returns (total bytes, offset, part). Raises Damaged."""
    if len(body) < MANIFEST_PART.size:
        raise Damaged(f"manifest part of {len(body)} bytes")
    total, offset = MANIFEST_PART.unpack_from(body)
    part = memoryview(body)[MANIFEST_PART.size :]
    if offset + len(part) > total:
        raise Damaged(f"manifest part ends at {offset + len(part)} of {total}")
    return total, offset, part


SIZE_HEAD: Final = Layout(">B")  # log2 of the page size


def encode_page_asks(page_size: int, digests: np.ndarray) -> bytes:
    """Packs the body of GET_PAGES: digests of pages (rows of 16 bytes), all of one page size and for one frame at
    most."""
    return SIZE_HEAD.pack(page_size.bit_length() - 1) + digests.tobytes()


def decode_page_asks(body: bytes | memoryview) -> tuple[int, np.ndarray]:
    """Returns (page size, digests as rows of 16 bytes). Raises Damaged."""
    page_size, raw = _sized(body, DIGEST_BYTES, PAGES_BYTES_MAX, "GET_PAGES")
    return page_size, np.frombuffer(raw, np.uint8).reshape(-1, DIGEST_BYTES)


def marks_bytes(pages: int) -> int:
    """Size of the marks at the end of a PAGES body, which have a bit for each requested page."""
    return (pages + 7) // 8


def encode_marks(here: np.ndarray) -> bytes:
    """Packs the marks: bit n mod 8 of byte n / 8 is set if the body has page n."""
    return np.packbits(here, bitorder="little").tobytes()


def split_pages(body: memoryview, pages: int) -> tuple[np.ndarray, memoryview]:
    """Splits a PAGES body. Returns which of the requested pages it has, and these pages, still packed. Raises
    Damaged."""
    marks = marks_bytes(pages)
    if len(body) < marks:
        raise Damaged(f"PAGES of {len(body)} bytes for {pages} pages")
    bits = np.unpackbits(np.frombuffer(body[len(body) - marks :], np.uint8), bitorder="little")
    if bits[pages:].any():
        raise Damaged("PAGES with marks of pages that were not asked for")
    return bits[:pages].astype(bool), body[: len(body) - marks]


def _sized(body: bytes | memoryview, row_bytes: int, bytes_max: int, name: str) -> tuple[int, memoryview]:
    """Returns (page size, rows) of a body that begins with its page size. Raises Damaged if it requests more than
    `bytes_max` bytes of pages."""
    shift, rows = body[0] if len(body) else 0, memoryview(body)[SIZE_HEAD.size :]
    count = len(rows) // row_bytes
    if not 12 <= shift <= 16 or count == 0 or len(rows) % row_bytes or count << shift > bytes_max:
        raise Damaged(f"{name} of {len(rows)} bytes for pages of {1 << min(shift, 63)} bytes")
    return 1 << shift, rows


def encode_wants(page_size: int, wants: np.ndarray) -> bytes:
    """Packs the body of FIND_PAGES: rows of WANT, all of one page size and for one frame at most."""
    return SIZE_HEAD.pack(page_size.bit_length() - 1) + np.ascontiguousarray(wants, WANT).tobytes()


def decode_wants(body: bytes | memoryview) -> tuple[int, np.ndarray]:
    """Returns (page size, rows of WANT). Raises Damaged."""
    page_size, rows = _sized(body, WANT.itemsize, FRAME_BYTES, "FIND_PAGES")
    return page_size, np.frombuffer(rows, WANT)


def encode_found(pages: list[bytes | None]) -> bytes:
    """Packs the body of FOUND_PAGES: a byte for each requested page (1 = found), then the found pages in order."""
    return bytes(page is not None for page in pages) + b"".join(page for page in pages if page is not None)


def decode_found(body: bytes | bytearray | memoryview, count: int, page_size: int) -> list[bytes | None]:
    """Unpacks FOUND_PAGES for `count` requested pages. Raises Damaged."""
    marks, at = bytes(body[:count]), count
    if len(marks) != count or set(marks) - {0, 1} or len(body) != count + sum(marks) * page_size:
        raise Damaged(f"FOUND_PAGES of {len(body)} bytes for {count} pages of {page_size}")
    found: list[bytes | None] = []
    for mark in marks:
        found.append(bytes(body[at : at + page_size]) if mark else None)
        at += page_size * mark
    return found


def encode_leaf_asks(leaf_ids: np.ndarray, since: np.ndarray) -> bytes:
    """Packs the body of GET_LEAVES: leaf ids, each with the version above which entries are wanted (0 = all)."""
    asks = np.empty(len(leaf_ids), LEAF_ASK)
    asks["leaf"] = leaf_ids
    asks["since"] = since
    return asks.tobytes()


def decode_leaf_asks(body: bytes | memoryview) -> np.ndarray:
    return _column(body, LEAF_ASK, "GET_LEAVES")


REFS_BODY_HEAD: Final = Layout(">I")  # size when unpacked


def encode_refs_body(raw_bytes: int, packed: bytes | memoryview) -> bytes:
    """Packs the body of REFS: its unpacked size, then the references, compressed as the header says."""
    return REFS_BODY_HEAD.pack(raw_bytes) + bytes(packed)


def decode_refs_body(body: bytes | memoryview) -> tuple[int, memoryview]:
    """Returns (unpacked size, compressed references). Raises Damaged."""
    if len(body) < REFS_BODY_HEAD.size:
        raise Damaged(f"REFS of {len(body)} bytes")
    (raw_bytes,) = REFS_BODY_HEAD.unpack_from(body)
    if raw_bytes > BODY_BYTES_MAX:
        raise Damaged(f"REFS of {raw_bytes} bytes when unpacked, at most {BODY_BYTES_MAX}")
    return raw_bytes, memoryview(body)[REFS_BODY_HEAD.size :]


def encode_chunk_asks(numbers: np.ndarray) -> bytes:
    return np.asarray(numbers, "<u4").tobytes()


def decode_chunk_asks(body: bytes | memoryview) -> np.ndarray:
    return _column(body, np.dtype("<u4"), "GET_CHUNKS")


def _column(body: bytes | memoryview, kind: np.dtype, name: str) -> np.ndarray:
    if len(body) == 0 or len(body) % kind.itemsize:
        raise Damaged(f"body of {name} has {len(body)} bytes, not a multiple of {kind.itemsize}")
    return np.frombuffer(body, kind)


# ------------------------------------------------------------------
# Compresses page and chunk bytes for the network, and unpacks them. Unpacked data never exceeds the size that the
# receiver requested.
#
# Both libraries release the GIL, so packing runs beside the event loop.

ZSTD_LEVEL: Final = 1  # higher levels cost more time than they save (game state: 6.3 times smaller at 0.3 GB/s)
ZSTD_WINDOW_BYTES_MAX: Final = 1 << 20  # limit for the decoder's memory; no body is larger
CODEC_NAMES: Final = {codec.name.lower(): codec for codec in PageCodec}


def pack(raw: bytes | memoryview, codec: PageCodec) -> tuple[PageCodec, bytes | memoryview]:
    """Compresses `raw` with `codec`, unless that would not make it smaller. Returns the codec used and the bytes."""
    if codec is PageCodec.RAW:
        return PageCodec.RAW, raw
    if codec is PageCodec.LZ4:
        packed: bytes = lz4.block.compress(raw, store_size=False)
    else:
        packed = zstandard.ZstdCompressor(level=ZSTD_LEVEL).compress(raw)
    return (codec, packed) if len(packed) < len(raw) else (PageCodec.RAW, raw)


def unpack(body: bytes | bytearray | memoryview, codec: PageCodec, raw_bytes: int) -> bytes:
    """Unpacks `raw_bytes` bytes. Raises Damaged if the body has another size, without unpacking more than that."""
    if codec is PageCodec.RAW:
        raw = bytes(body)
    elif codec is PageCodec.LZ4:
        try:
            raw = lz4.block.decompress(body, uncompressed_size=raw_bytes)
        except (lz4.block.LZ4BlockError, ValueError) as error:
            raise Damaged(f"packed body: {error}") from error
    else:
        raw = _unpack_zstd(body, raw_bytes)
    if len(raw) != raw_bytes:
        raise Damaged(f"body of {len(raw)} bytes, expected {raw_bytes}")
    return raw


def _unpack_zstd(body: bytes | bytearray | memoryview, raw_bytes: int) -> bytes:
    try:
        # In this library a size in the frame itself overrides `max_output_size`, so it is checked first.
        said = zstandard.get_frame_parameters(body)
        if said.content_size != raw_bytes or said.window_size > ZSTD_WINDOW_BYTES_MAX:
            raise Damaged(f"packed body says {said.content_size} bytes, expected {raw_bytes}")
        return zstandard.ZstdDecompressor().decompress(body, max_output_size=raw_bytes, allow_extra_data=False)
    except zstandard.ZstdError as error:
        raise Damaged(f"packed body: {error}") from error

"""Fuzz targets for the Raft and snapshot transfer protocols, whose ports may receive input from anyone.

Each target is named after the format that it decodes (see targets.py). A `_sealed` target first adds valid checksums to
its input.
"""

import zlib
from typing import Any, Final

import msgspec

from lastgood_server.cluster.consensus import frames as raft
from lastgood_server.cluster.consensus.peer_session import PeerSession
from lastgood_server.cluster.transfer import frames as transfer
from lastgood_server.cluster.transfer.compression import decompress_body
from lastgood_server.cluster.transfer.leaf_entries import decode_leaves
from lastgood_server.cluster.transfer.manifest import decode_manifest, manifest_digest
from lastgood_server.cluster.transfer.state_wire import decode_state
from lastgood_server.node.log.members import Configuration
from lastgood_server.wal.checks import invariant

DECOMPRESSED_BYTES_MAX: Final = 1 << 20
EXPANSION_FACTOR_MAX: Final = 300  # LZ4 expands its input by a factor of at most 255.
# Positions in the list that describes a log entry in a message header.
ENTRY_SIZE_FIELD: Final = 0
ENTRY_CRC_FIELD: Final = 4


def raft_frame_head(raw: bytes) -> None:
    try:
        kind, payload_bytes, _ = raft.parse_frame_header(raw[:12].ljust(12, b"\0"))
    except raft.BadFrame:
        return
    invariant(
        payload_bytes <= raft.FRAME_BYTES_MAX and kind in raft.RaftFrameKind,
        "an accepted frame must have a valid kind and size",
    )


def raft_message(raw: bytes) -> None:
    """Decodes the input as a message that has been reassembled from its frames."""
    try:
        message = raft.decode_message(raw)
    except raft.BadFrame:
        return
    _check_message(message, len(raw))


def raft_message_sealed(raw: bytes) -> None:
    """Decodes a message with valid checksums. The input is: header size u16, header, commands of the entries."""
    header_bytes = int.from_bytes(raw[:2], "big")
    header = raw[2 : 2 + header_bytes]
    commands = raw[2 + header_bytes :]
    raft_message(raft.MESSAGE_HEADER.pack(len(header), zlib.crc32(header)) + header + commands)
    try:
        descriptors = msgspec.msgpack.decode(header)["entries"]
        offset = 0
        for descriptor in descriptors:
            command_bytes = descriptor[ENTRY_SIZE_FIELD]
            descriptor[ENTRY_CRC_FIELD] = zlib.crc32(commands[offset : offset + command_bytes])
            offset += command_bytes
        header = msgspec.msgpack.encode({**msgspec.msgpack.decode(header), "entries": descriptors})
    except Exception:
        return  # The header has no well-formed entries, so there are no more checksums to correct.
    raft_message(raft.MESSAGE_HEADER.pack(len(header), zlib.crc32(header)) + header + commands[:offset])


def _check_message(message: dict[str, Any], wire_bytes: int) -> None:
    for command, index, term in message.get("entries", ()):
        invariant(
            type(command) is bytes and type(index) is int and type(term) is int,
            "the fields of an entry must have the correct types",
        )
        invariant(index > 0 and term >= 0, "an entry must have a valid index and term", index=index, term=term)
        invariant(
            len(command) <= EXPANSION_FACTOR_MAX * wire_bytes,
            "a command must not exceed the maximum LZ4 expansion",
            nbytes=len(command),
        )


def raft_hello_sealed(raw: bytes) -> None:
    try:
        raft.decode_hello(zlib.crc32(raw).to_bytes(4, "big") + raw)
    except raft.BadFrame:
        return


class _FakeNetwork:
    """Receives the events of a `PeerSession` in place of `RaftNetwork`, and accepts every hello."""

    def __init__(self) -> None:
        self.lost_connections = 0

    def on_open(self, link: PeerSession) -> None:
        pass

    def on_hello(self, link: PeerSession, hello: raft.Hello) -> None:
        link.peer = "n2"

    def on_cluster_replaced(self, link: PeerSession, cluster_id: str) -> None:
        pass

    def on_not_a_member(self, link: PeerSession, configuration: Configuration) -> None:
        pass

    def on_message(self, link: PeerSession, message: dict[str, Any]) -> None:
        invariant(link.peer is not None, "no message may be delivered before the hello")

    def on_bytes_received(self, link: PeerSession, in_message: bool) -> None:
        invariant(link.peer is not None, "no activity may be reported before the hello")

    def on_lost(self, link: PeerSession, reason: str) -> None:
        self.lost_connections += 1


class _FakeTransport:
    """A transport without a socket."""

    def __init__(self, link: PeerSession) -> None:
        self._link = link

    def abort(self) -> None:
        self._link.connection_lost(None)

    close = abort

    def set_write_buffer_limits(self, **limits: int) -> None:
        pass

    def get_extra_info(self, name: str) -> None:
        return None

    def get_write_buffer_size(self) -> int:
        return 0

    def is_closing(self) -> bool:
        return False

    def writelines(self, pieces: object) -> None:
        pass


def raft_link(raw: bytes) -> None:
    """Feeds the input to a new Raft connection. If the first byte is odd, a valid hello is sent first.

    The rest is a sequence of frames: kind u8, flags u8, payload size u8, payload. Each frame gets a valid header,
    unless the high bit of its kind is set.
    """
    link = PeerSession(_FakeNetwork(), raft.EntryEncoder(), lambda: 0.0, None)  # type: ignore[arg-type]
    link.connection_made(_FakeTransport(link))  # type: ignore[arg-type]
    if raw[:1] and raw[0] & 1:
        link.data_received(raft.encode_hello(raft.Hello(1, "c", "n2", "n1", "i", "r", 1, None)))
    offset = 1
    while offset + 3 <= len(raw):
        kind, flags, size = raw[offset : offset + 3]
        payload = raw[offset + 3 : offset + 3 + size]
        offset += 3 + size
        if kind & 0x80:
            link.data_received(payload)  # without a frame header
            continue
        frame_header = raft.FRAME_HEADER.pack(len(payload), kind, flags & 1, 0, 0)[:8]
        link.data_received(frame_header + zlib.crc32(frame_header).to_bytes(4, "big") + payload)


def transfer_header(raw: bytes) -> None:
    fields = raw[:20].ljust(20, b"\0")
    for encoded_header in (raw[:24].ljust(24, b"\0"), fields + zlib.crc32(fields).to_bytes(4, "big")):
        try:
            header = transfer.decode_header(encoded_header)
        except transfer.InvalidTransferData:
            continue
        invariant(header.body_bytes <= transfer.BODY_BYTES_MAX, "an accepted body size must be within the limit")


def transfer_control(raw: bytes) -> None:
    """Decodes a control message. The first input byte selects its kind."""
    kinds = list(transfer.CONTROL_BODY_TYPES)
    if raw:
        try:
            transfer.decode_control(kinds[raw[0] % len(kinds)], raw[1:])
        except transfer.InvalidTransferData:
            return


def transfer_columns(raw: bytes) -> None:
    """Decodes the input as each kind of frame body that consists of numeric columns, and as a manifest part."""
    for decode in (
        transfer.decode_page_requests,
        transfer.decode_leaf_requests,
        transfer.decode_chunk_requests,
        transfer.decode_manifest_part,
        transfer.decode_refs_body,
    ):
        try:
            decode(raw)
        except transfer.InvalidTransferData:
            continue


def transfer_leaves(raw: bytes) -> None:
    try:
        leaves = decode_leaves(raw)
    except transfer.InvalidTransferData:
        return
    for _, positions, entries, encoded_entries in leaves:
        invariant(len(positions) <= 256, "a leaf must have at most 256 positions")
        invariant(
            len(entries.versions) == 8 * len(entries.present) and len(encoded_entries) <= len(raw),
            "a decoded leaf must be complete",
        )


def transfer_manifest_sealed(raw: bytes) -> None:
    for encoded_manifest in (raw, manifest_digest(memoryview(raw)) + raw):
        try:
            manifest = decode_manifest(encoded_manifest)
        except transfer.InvalidTransferData:
            continue
        invariant(
            len(manifest.leaves) * manifest.leaves.itemsize <= len(encoded_manifest),
            "the leaves of a manifest must fit in its input",
        )


def transfer_state(raw: bytes) -> None:
    try:
        decode_state(raw)
    except transfer.InvalidTransferData:
        return


def transfer_packed(raw: bytes) -> None:
    """Decompresses pages. The input is: uncompressed size u24, codec u8, compressed data."""
    if len(raw) < 4:
        return
    declared_bytes = min(int.from_bytes(raw[:3], "big"), DECOMPRESSED_BYTES_MAX)
    try:
        pages = decompress_body(raw[4:], transfer.PageCodec(raw[3] % len(transfer.PageCodec)), declared_bytes)
    except transfer.InvalidTransferData:
        return
    invariant(len(pages) == declared_bytes, "the output must have the declared size")

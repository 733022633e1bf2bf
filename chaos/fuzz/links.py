"""Fuzz targets for bytes from another member, or from any stranger who reaches the port."""

from __future__ import annotations

import zlib
from typing import Any, Final

import msgspec

from lastgood_server.cluster.consensus import frames as raft
from lastgood_server.cluster.consensus.peer_session import PeerSession
from lastgood_server.cluster.transfer import frames as transfer
from lastgood_server.cluster.transfer.compression import unpack
from lastgood_server.cluster.transfer.leaf_entries import decode_leaves
from lastgood_server.cluster.transfer.manifest import decode_manifest, manifest_digest
from lastgood_server.cluster.transfer.state_wire import decode_state
from lastgood_server.node.log.members import Configuration
from lastgood_server.wal.checks import invariant

UNPACKED_BYTES: Final = 1 << 20
MEMORY_FACTOR: Final = 300  # LZ4 makes at most 255 bytes of one


def raft_frame_head(raw: bytes) -> None:
    try:
        kind, payload_bytes, _ = raft.parse_head(raw[:12].ljust(12, b"\0"))
    except raft.BadFrame:
        return
    invariant(payload_bytes <= raft.FRAME_BYTES_MAX and kind in raft.RaftFrameKind, "a head that counts is bounded")


def raft_message(raw: bytes) -> None:
    """A message as it stands in its frames."""
    try:
        message = raft.decode_message(raw)
    except raft.BadFrame:
        return
    _check_message(message, len(raw))


def raft_message_sealed(raw: bytes) -> None:
    """The first two bytes say where the header ends; checksums of header and entries are put right."""
    cut = int.from_bytes(raw[:2], "big")
    header, rest = raw[2 : 2 + cut], raw[2 + cut :]
    raft_message(raft.MESSAGE_HEAD.pack(len(header), zlib.crc32(header)) + header + rest)
    try:
        described = msgspec.msgpack.decode(header)["entries"]
        at = 0
        for entry in described:
            entry[4] = zlib.crc32(rest[at : at + entry[0]])
            at += entry[0]
        header = msgspec.msgpack.encode({**msgspec.msgpack.decode(header), "entries": described})
    except Exception:
        return  # not made like entries: said as it was
    raft_message(raft.MESSAGE_HEAD.pack(len(header), zlib.crc32(header)) + header + rest[:at])


def _check_message(message: dict[str, Any], wire_bytes: int) -> None:
    for command, index, term in message.get("entries", ()):
        invariant(type(command) is bytes and type(index) is int and type(term) is int, "an entry is typed")
        invariant(index > 0 and term >= 0, "an entry has a place", index=index, term=term)
        invariant(len(command) <= MEMORY_FACTOR * wire_bytes, "no more than LZ4 can hold", nbytes=len(command))


def raft_hello_sealed(raw: bytes) -> None:
    try:
        raft.decode_hello(zlib.crc32(raw).to_bytes(4, "big") + raw)
    except raft.BadFrame:
        return


class _Ears:
    """Hears what a link says; a hello makes the link a peer's."""

    def __init__(self) -> None:
        self.lost = 0

    def on_open(self, link: PeerSession) -> None:
        """Nothing to do."""

    def on_hello(self, link: PeerSession, hello: raft.Hello) -> None:
        link.peer = "n2"

    def on_cluster_replaced(self, link: PeerSession, cluster_id: str) -> None:
        """Nothing to do."""

    def on_not_a_member(self, link: PeerSession, configuration: Configuration) -> None:
        """Nothing to do."""

    def on_message(self, link: PeerSession, message: dict[str, Any]) -> None:
        invariant(link.peer is not None, "no message before a hello")

    def on_bytes_received(self, link: PeerSession, in_message: bool) -> None:
        invariant(link.peer is not None, "no life before a hello")

    def on_lost(self, link: PeerSession, reason: str) -> None:
        self.lost += 1


class _Pipe:
    """A transport without a socket."""

    def __init__(self, link: PeerSession) -> None:
        self._link = link

    def abort(self) -> None:
        self._link.connection_lost(None)

    close = abort

    def set_write_buffer_limits(self, **limits: int) -> None:
        """Nothing to do."""

    def get_extra_info(self, name: str) -> None:
        return None

    def get_write_buffer_size(self) -> int:
        return 0

    def is_closing(self) -> bool:
        return False

    def writelines(self, pieces: object) -> None:
        """Nothing to do."""


def raft_link(raw: bytes) -> None:
    """A connection from its first byte: frames are cut and sealed where the input says so.

    A piece is: kind u8, flags u8, payload bytes u8, payload. An odd first byte starts with a good hello.
    """
    link = PeerSession(_Ears(), raft.EntryEncoder(), lambda: 0.0, None)  # type: ignore[arg-type]
    link.connection_made(_Pipe(link))  # type: ignore[arg-type]
    if raw[:1] and raw[0] & 1:
        link.data_received(raft.encode_hello(raft.Hello(1, "c", "n2", "n1", "i", "r", 1, None)))
    at = 1
    while at + 3 <= len(raw):
        kind, flags, size = raw[at], raw[at + 1], raw[at + 2]
        payload = raw[at + 3 : at + 3 + size]
        at += 3 + size
        if kind & 0x80:
            link.data_received(payload)  # bytes as they are
            continue
        head = raft.HEAD.pack(len(payload), kind, flags & 1, 0, 0)[:8]
        link.data_received(head + zlib.crc32(head).to_bytes(4, "big") + payload)


def transfer_header(raw: bytes) -> None:
    head = raw[:20].ljust(20, b"\0")
    for sealed in (raw[:24].ljust(24, b"\0"), head + zlib.crc32(head).to_bytes(4, "big")):
        try:
            header = transfer.decode_header(sealed)
        except transfer.Damaged:
            continue
        invariant(header.body_bytes <= transfer.BODY_BYTES_MAX, "a header that counts is bounded")


def transfer_control(raw: bytes) -> None:
    kinds = list(transfer.CONTROL)
    if raw:
        try:
            transfer.decode_control(kinds[raw[0] % len(kinds)], raw[1:])
        except transfer.Damaged:
            return


def transfer_columns(raw: bytes) -> None:
    """Bodies that are columns of numbers, and a part of a manifest."""
    for decode in (
        transfer.decode_page_asks,
        transfer.decode_leaf_asks,
        transfer.decode_chunk_asks,
        transfer.decode_manifest_part,
        transfer.decode_refs_body,
    ):
        try:
            decode(raw)
        except transfer.Damaged:
            continue


def transfer_leaves(raw: bytes) -> None:
    try:
        found = decode_leaves(raw)
    except transfer.Damaged:
        return
    for _, at, entries, wire in found:
        invariant(len(at) <= 256, "a leaf is small")
        invariant(len(entries.versions) == 8 * len(entries.present) and len(wire) <= len(raw), "a leaf is whole")


def transfer_manifest_sealed(raw: bytes) -> None:
    for whole in (raw, manifest_digest(memoryview(raw)) + raw):
        try:
            manifest = decode_manifest(whole)
        except transfer.Damaged:
            continue
        invariant(len(manifest.leaves) * manifest.leaves.itemsize <= len(whole), "rows are there")


def transfer_state(raw: bytes) -> None:
    try:
        decode_state(raw)
    except transfer.Damaged:
        return


def transfer_packed(raw: bytes) -> None:
    if len(raw) < 4:
        return
    raw_bytes = min(int.from_bytes(raw[:3], "big"), UNPACKED_BYTES)
    try:
        found = unpack(raw[4:], transfer.PageCodec(raw[3] % len(transfer.PageCodec)), raw_bytes)
    except transfer.Damaged:
        return
    invariant(len(found) == raw_bytes, "as long as it was said to be")

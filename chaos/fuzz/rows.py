"""Rows of the checkpoint and records of the undo log, under checksums that hold."""

from __future__ import annotations

from typing import Final

from lastgood_server.node.checkpoint.rows import (
    CheckpointHead,
    SnapshotRow,
    SpaceRow,
    WindowRow,
    decode,
    seal,
    unpack_leaf,
    unpack_table,
    unseal,
)
from lastgood_server.node.log.results import KvRow, UpdateInfo
from lastgood_server.node.pages.damage import LocalCorruption
from lastgood_server.node.state.image import KeyImage, SessionImage, StageImage
from lastgood_server.node.state.packed_checkpoint import check_packed, load
from lastgood_server.node.tables.keys import KvChange
from lastgood_server.node.undo.record import Pieces, decode_record
from lastgood_server.wal.checks import Corrupt, invariant

KINDS: Final = (
    CheckpointHead,
    SpaceRow,
    SnapshotRow,
    WindowRow,
    KeyImage,
    SessionImage,
    StageImage,
    UpdateInfo,
    Pieces,
    KvRow,
    KvChange,
)


def undo_record(raw: bytes) -> None:
    try:
        record = decode_record(memoryview(raw))
    except LocalCorruption:
        return
    for item in record.ranges:
        invariant(len(item.before) <= len(raw), "a before-image is in its record")


def checkpoint_row(raw: bytes) -> None:
    if not raw:
        return
    kind = KINDS[raw[0] % len(KINDS)]
    value = unseal("p", "t", b"k", seal(b"k", raw[1:]))
    try:
        decode(value, kind, "p")
    except Corrupt as damage:
        invariant(damage.path == "p", "damage is named")


def checkpoint_leaf(raw: bytes) -> None:
    unpack_table(raw[: len(raw) // 12 * 12])
    try:
        leaf = unpack_leaf(memoryview(raw), "p")
    except Corrupt as damage:
        invariant(damage.path == "p", "damage is named")
        return
    invariant(len(leaf.block) == 4096 and len(leaf.slots) == len(leaf.digests), "a leaf is whole")


def checkpoint_packed(raw: bytes) -> None:
    try:
        check_packed(load(raw, "p"), "p")
    except Corrupt as damage:
        invariant(damage.path == "p", "damage is named")

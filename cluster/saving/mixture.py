"""Detects a copy of a cluster save whose archive comes from a later run than its state.

Such a copy results if a run overlaps an upload. A cluster restored with that archive would report changes that it has
never made. The opposite order is harmless: it is what an interrupted run leaves, and the missing history is reported.
"""

import sqlite3
from contextlib import suppress
from pathlib import Path

from lastgood_server.node.archive.offline import open_read_only
from lastgood_server.node.archive.worker import CHANGES_FILE, SAMPLES_FILE
from lastgood_server.node.checkpoint.rows import (
    SPACE,
    U64,
    CheckpointHeader,
    SpaceRow,
    decode,
    verify_and_strip_checksum,
)
from lastgood_server.node.checkpoint.store import CheckpointStore
from lastgood_server.node.state.packed import ROW, Row
from lastgood_server.node.state.packed_checkpoint import decode_checkpoint_row, is_packed


def find_newer_archive_files(directory: Path, store: CheckpointStore, header: CheckpointHeader) -> list[str]:
    """Returns the names of the archive's files that are newer than the checkpoint. Raises Corrupt or OSError."""
    names = []
    for name in (CHANGES_FILE, SAMPLES_FILE):
        # A missing or corrupt file is reported by the verification.
        with suppress(sqlite3.Error, UnicodeDecodeError), open_read_only(directory / name) as archive:
            has_later_entries = name == CHANGES_FILE and _has_later_entries(archive, header.index)
            if has_later_entries or _has_later_versions(archive, store, header.meta.epoch_counter):
                names.append(name)
    return names


def _has_later_entries(changes: sqlite3.Connection, index: int) -> bool:
    return changes.execute("SELECT 1 FROM recorded WHERE until_index > ?", (index,)).fetchone() is not None


def _has_later_versions(archive: sqlite3.Connection, store: CheckpointStore, newest_uid: int) -> bool:
    for uid, archived_lvc in archive.execute("SELECT uid, lvc FROM space WHERE uid > 0 AND typeof(lvc) = 'integer'"):
        saved_lvc = _saved_lvc(store, uid)
        if uid > newest_uid or (saved_lvc is not None and archived_lvc > saved_lvc):
            return True
    return False


def _saved_lvc(store: CheckpointStore, uid: int) -> int | None:
    """Returns None if the checkpoint does not have the space, for example because it has been purged."""
    key = U64.pack(uid)
    if (stored_row := store.get(SPACE, key)) is None:
        return None
    value = verify_and_strip_checksum(store.path, SPACE, key, stored_row)
    if is_packed(value):
        return Row(*ROW.unpack_from(decode_checkpoint_row(bytes(value), store.path).raw)).lvc
    row: SpaceRow = decode(value, SpaceRow, store.path)
    return row.meta.lvc

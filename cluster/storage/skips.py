"""Files about log entries that hit a bug in apply: `halted` names one, and each `skip-N` says to go on without one.

This file owns their text (docs/format.md, "Small files in the data directory").
"""

from __future__ import annotations

import re
from contextlib import suppress
from typing import Final, NamedTuple

import msgspec

from lastgood_server.cluster.consensus.applying import REPLAYED
from lastgood_server.cluster.storage.folder_lock import HALTED, UNAPPLIABLE
from lastgood_server.node.log.commands import Skip
from lastgood_server.wal.checks import FailStop
from lastgood_server.wal.disk import Disk, install_file

PREFIX: Final = "skip"
STAGED: Final = ".new"  # ending of a file that `install_file` has not finished
ORDER: Final = re.compile(r"^skip 1 (.*)$", re.MULTILINE)  # 1 is the version


class Halt(NamedTuple):
    """Entry at which a node has halted. `update`: the one whose rollback failed, 0 if the bug is elsewhere.
    `replayed`: an earlier run of the node, perhaps of another release, may have applied the entry."""

    entry: int = 0
    update: int = 0
    replayed: bool = False


def read_halt(disk: Disk, folder: str) -> Halt:
    """Returns the entry that `halted` names; 0 if there is no such file, or the node has halted for another reason."""
    found = UNAPPLIABLE.search(text := _text(disk, f"{folder}/{HALTED}"))
    return Halt() if found is None else Halt(int(found[1]), int(found[2] or 0), text.endswith(REPLAYED))


def forget_halt(disk: Disk, folder: str) -> None:
    with suppress(FileNotFoundError):
        disk.unlink(f"{folder}/{HALTED}")
    disk.fsync_dir(folder)


def read_skips(disk: Disk, folder: str) -> dict[int, Skip]:
    """Returns the skips of all files by entry. One of `lastgood skip` comes before a file that was renamed by hand.
    Raises FailStop for a damaged one."""
    names = [name for name in disk.listdir(folder) if name.startswith(PREFIX) and not name.endswith(STAGED)]
    text = "\n".join(_text(disk, f"{folder}/{name}") for name in sorted(names))
    by_hand = [Skip(int(entry)) for entry, _ in UNAPPLIABLE.findall(text)]
    try:
        ordered = [msgspec.json.decode(order, type=Skip) for order in ORDER.findall(text)]
    except msgspec.MsgspecError as error:
        raise FailStop(f"a file {folder}/{PREFIX}-… is damaged ({error}): copy it from another node") from None
    return {skip.entry: skip for skip in (*by_hand, *ordered)}


def write_skip(disk: Disk, folder: str, skip: Skip) -> None:
    """Writes the file durably. Releases before 0.6.0 read its first line. Raises OSError."""
    order = f"skip 1 {msgspec.json.encode(skip).decode()}\n" if skip.term else ""
    install_file(disk, f"{folder}/{PREFIX}-{skip.entry}", f"entry {skip.entry} can't be applied\n{order}".encode())


def _text(disk: Disk, path: str) -> str:
    if not disk.exists(path):
        return ""
    file = disk.open(path)
    try:
        return bytes(file.pread(file.size(), 0)).decode(errors="replace")
    finally:
        file.close()

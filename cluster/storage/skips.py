"""Reads and writes the files about log entries that trigger a bug in apply.

The file `halted` names such an entry, and each file `skip-N` tells the node to skip entry N. This module owns their
format (docs/internals/format.md, "Small files in the data directory").
"""

import re
from contextlib import suppress
from typing import Final, NamedTuple

import msgspec

from lastgood_server.cluster.consensus.applying import REPLAYED_SUFFIX
from lastgood_server.cluster.storage.halt_file import FAILED_ENTRY_PATTERN, HALT_FILE
from lastgood_server.node.log.commands import Skip
from lastgood_server.wal.checks import FailStop
from lastgood_server.wal.disk import Disk, install_file

PREFIX: Final = "skip"
STAGED_SUFFIX: Final = ".new"  # ending of a file that `install_file` has not finished
SKIP_LINE: Final = re.compile(r"^skip 1 (.*)$", re.MULTILINE)  # 1 is the version


class Halt(NamedTuple):
    """The log entry at which a node has halted."""

    entry: int = 0
    update: int = 0  # the update whose rollback failed, or 0 if the bug is elsewhere
    replayed: bool = False  # an earlier run of the node, perhaps of another release, may have applied the entry


def read_halt(disk: Disk, directory: str) -> Halt:
    """Parses the file `halted`. The entry is 0 if there is no such file, or if the node halted for another reason."""
    text = _read_text(disk, f"{directory}/{HALT_FILE}")
    match = FAILED_ENTRY_PATTERN.search(text)
    if match is None:
        return Halt()
    return Halt(entry=int(match[1]), update=int(match[2] or 0), replayed=text.endswith(REPLAYED_SUFFIX))


def delete_halt_file(disk: Disk, directory: str) -> None:
    with suppress(FileNotFoundError):
        disk.unlink(f"{directory}/{HALT_FILE}")
    disk.fsync_dir(directory)


def read_skips(disk: Disk, directory: str) -> dict[int, Skip]:
    """Returns all stored skips by entry. Raises FailStop if a file is corrupt.

    A skip written by `lastgood skip` takes precedence over a `halted` file that an operator has renamed.
    """
    names = [name for name in disk.listdir(directory) if name.startswith(PREFIX) and not name.endswith(STAGED_SUFFIX)]
    text = "\n".join(_read_text(disk, f"{directory}/{name}") for name in sorted(names))
    manual_skips = [Skip(int(entry)) for entry, _ in FAILED_ENTRY_PATTERN.findall(text)]
    try:
        command_skips = [msgspec.json.decode(skip_line, type=Skip) for skip_line in SKIP_LINE.findall(text)]
    except msgspec.MsgspecError as error:
        raise FailStop(f"a file {directory}/{PREFIX}-… is damaged ({error}): copy it from another node") from None
    return {skip.entry: skip for skip in (*manual_skips, *command_skips)}


def write_skip(disk: Disk, directory: str, skip: Skip) -> None:
    """Writes the file durably. Releases before 0.6.0 read its first line. Raises OSError."""
    skip_line = f"skip 1 {msgspec.json.encode(skip).decode()}\n" if skip.term else ""
    install_file(
        disk, f"{directory}/{PREFIX}-{skip.entry}", f"entry {skip.entry} can't be applied\n{skip_line}".encode()
    )


def _read_text(disk: Disk, path: str) -> str:
    if not disk.exists(path):
        return ""
    file = disk.open(path)
    try:
        return bytes(file.pread(file.size(), 0)).decode(errors="replace")
    finally:
        file.close()

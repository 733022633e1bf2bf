"""Kinds of damage to a file while its node is down, and the files of a data folder."""

from __future__ import annotations

import random
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Final

ROLES: Final = {"first": (1, 0), "middle": (3, 0), "last": (1, -1)}  # of a segment: least segments, which one
SKIPPED: Final = ("damaged", "void", "transfer")  # what the node itself put there, and what is made for its cases
LEFTOVER: Final = "transfer/transfer-in"  # of an install that was killed half-way
PLANTED: Final = "transfer/planted"  # the same file, put into a folder that no install left it in


class NotPossible(Exception):
    """This kind of damage can't be done to this file here (no older copy, say); the text says why."""


def files_of(folder: Path) -> list[str]:
    """All files of a data folder, relative to it; segments, which come and go, by their role: `journal/first.seg`."""
    found = sorted(str(path.relative_to(folder)) for path in folder.rglob("*") if path.is_file())
    found = [name for name in found if name.split("/")[0] not in SKIPPED and not name.endswith(".seg")]
    return sorted(found + [f"{log}/{role}.seg" for log in ("journal", "undo") for role in ROLES] + [LEFTOVER, PLANTED])


def resolve(folder: Path, file: str) -> str:
    """The file that a name of `files_of` means now. Raises NotPossible."""
    if file == PLANTED:
        return LEFTOVER
    place, _, name = file.rpartition("/")
    role = name.removesuffix(".seg")
    if name.endswith(".seg") and role in ROLES:
        segments = sorted(path.name for path in (folder / place).glob("*.seg"))
        if len(segments) < ROLES[role][0]:
            raise NotPossible(f"{len(segments)} segments")
        file = f"{place}/{segments[ROLES[role][1] if role != 'middle' else len(segments) // 2]}"
    if not (folder / file).exists():
        raise NotPossible("the file is not there")
    return file


def flip(rng: random.Random, path: Path, older: Path, other: Path) -> str:
    """One to eight bits at random places; where the file is mostly zeros, in what is not."""
    content = bytearray(path.read_bytes())
    if not content:
        raise NotPossible("an empty file has no bits")
    blocks = [at for at in range(0, len(content), 512) if any(content[at : at + 512])] or [0]
    places = []
    for _ in range(rng.randint(1, 8)):
        start = rng.choice(blocks)
        at = rng.randrange(start, min(start + 512, len(content)))
        content[at] ^= 1 << rng.randrange(8)
        places.append(at)
    path.write_bytes(content)
    return f"bits flipped at {sorted(places)}"


def truncate(rng: random.Random, path: Path, older: Path, other: Path) -> str:
    """Cut off somewhere."""
    size = path.stat().st_size
    if size < 2:
        raise NotPossible(f"{size} bytes")
    left = rng.randrange(1, size)
    with open(path, "r+b") as file:
        file.truncate(left)
    return f"cut to {left} of {size} bytes"


def empty(rng: random.Random, path: Path, older: Path, other: Path) -> str:
    """Zero bytes long."""
    with open(path, "r+b") as file:
        file.truncate(0)
    return "emptied"


def missing(rng: random.Random, path: Path, older: Path, other: Path) -> str:
    path.unlink()
    return "removed"


def outdated(rng: random.Random, path: Path, older: Path, other: Path) -> str:
    """As it was some writes ago."""
    return _replace(path, older, "an older copy")


def swapped(rng: random.Random, path: Path, older: Path, other: Path) -> str:
    """That of another node."""
    return _replace(path, other, "another node's")


def _replace(path: Path, by: Path, what: str) -> str:
    if not by.exists():
        raise NotPossible(f"{what} does not exist")
    shutil.copyfile(by, path)
    return f"replaced by {what}"


def damage(kind: str, rng: random.Random, folders: tuple[Path, Path, Path], file: str) -> str:
    """Damages `file` of the first folder, with an older copy of it in the second, another node's in the third."""
    folder, older, other = folders
    name = resolve(folder, file)
    if file == PLANTED and kind not in ("older", "swapped"):
        raise NotPossible("a missing file cannot be damaged")
    try:
        theirs = resolve(other, file)
    except NotPossible:
        theirs = name
    return f"{name}: {KINDS[kind](rng, folder / name, older / name, other / theirs)}"


Kind = Callable[[random.Random, Path, Path, Path], str]
KINDS: Final[dict[str, Kind]] = {
    "flip": flip,
    "truncate": truncate,
    "empty": empty,
    "missing": missing,
    "older": outdated,
    "swapped": swapped,
}

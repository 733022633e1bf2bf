"""Lists the files of a data directory, and damages them while the node is down.

Each function in `KINDS` takes the file to damage, an older copy of it, and the corresponding file of another node. It
returns a description of the damage.
"""

import random
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Final

SEGMENTS_MIN: Final = {"first": 1, "middle": 3, "last": 1}  # position in a log -> segments that the log must have
# The node moves unusable files to `damaged` and `void`. The two cases below create the files in `transfer`.
SKIPPED_DIRECTORIES: Final = ("damaged", "void", "transfer")
LEFTOVER: Final = "transfer/transfer-in"  # the progress file that remains after a kill during a snapshot transfer
PLANTED: Final = "transfer/planted"  # denotes that file when it is copied to a node that had no interrupted transfer


class DamageNotApplicable(Exception):
    """This kind of damage cannot be applied to the file, for example because there is no older copy."""


def files_of(directory: Path) -> list[str]:
    """Returns the relative paths of the files to damage.

    Log segments are continually created and deleted, so they are named by position, as in `journal/first.seg`.
    """
    names = sorted(str(path.relative_to(directory)) for path in directory.rglob("*") if path.is_file())
    names = [name for name in names if name.split("/")[0] not in SKIPPED_DIRECTORIES and not name.endswith(".seg")]
    segments = [f"{log}/{position}.seg" for log in ("journal", "undo") for position in SEGMENTS_MIN]
    return sorted([*names, *segments, LEFTOVER, PLANTED])


def resolve(directory: Path, file: str) -> str:
    """Returns the path to which a name from `files_of` currently refers. Raises DamageNotApplicable."""
    if file == PLANTED:
        return LEFTOVER
    log_directory, _, name = file.rpartition("/")
    position = name.removesuffix(".seg")
    if name.endswith(".seg") and position in SEGMENTS_MIN:
        segments = sorted(path.name for path in (directory / log_directory).glob("*.seg"))
        if len(segments) < SEGMENTS_MIN[position]:
            raise DamageNotApplicable(f"{len(segments)} segments")
        index = {"first": 0, "middle": len(segments) // 2, "last": -1}[position]
        file = f"{log_directory}/{segments[index]}"
    if not (directory / file).exists():
        raise DamageNotApplicable("the file is not there")
    return file


def flip(rng: random.Random, path: Path, older: Path, other: Path) -> str:
    """Flips one to eight random bits, avoiding the 512-byte blocks that contain only zeros."""
    content = bytearray(path.read_bytes())
    if not content:
        raise DamageNotApplicable("an empty file has no bits")
    nonzero_blocks = [offset for offset in range(0, len(content), 512) if any(content[offset : offset + 512])] or [0]
    flipped_offsets = []
    for _ in range(rng.randint(1, 8)):
        start = rng.choice(nonzero_blocks)
        offset = rng.randrange(start, min(start + 512, len(content)))
        content[offset] ^= 1 << rng.randrange(8)
        flipped_offsets.append(offset)
    path.write_bytes(content)
    return f"bits flipped at {sorted(flipped_offsets)}"


def truncate(rng: random.Random, path: Path, older: Path, other: Path) -> str:
    """Truncates the file to a random, non-zero length."""
    size = path.stat().st_size
    if size < 2:
        raise DamageNotApplicable(f"{size} bytes")
    new_size = rng.randrange(1, size)
    with open(path, "r+b") as file:
        file.truncate(new_size)
    return f"cut to {new_size} of {size} bytes"


def empty(rng: random.Random, path: Path, older: Path, other: Path) -> str:
    with open(path, "r+b") as file:
        file.truncate(0)
    return "emptied"


def remove(rng: random.Random, path: Path, older: Path, other: Path) -> str:
    path.unlink()
    return "removed"


def replace_with_older(rng: random.Random, path: Path, older: Path, other: Path) -> str:
    return _replace(path, older, "an older copy")


def replace_with_foreign(rng: random.Random, path: Path, older: Path, other: Path) -> str:
    return _replace(path, other, "another node's")


def _replace(path: Path, replacement: Path, description: str) -> str:
    if not replacement.exists():
        raise DamageNotApplicable(f"{description} does not exist")
    shutil.copyfile(replacement, path)
    return f"replaced by {description}"


def damage(kind: str, rng: random.Random, directories: tuple[Path, Path, Path], file: str) -> str:
    """Damages `file`. `directories` are the node's data directory, an older copy of it, and that of another node."""
    directory, older, other = directories
    name = resolve(directory, file)
    if file == PLANTED and kind not in ("older", "swapped"):
        raise DamageNotApplicable("a missing file cannot be damaged")
    try:
        other_name = resolve(other, file)
    except DamageNotApplicable:
        other_name = name
    return f"{name}: {KINDS[kind](rng, directory / name, older / name, other / other_name)}"


DamageFunction = Callable[[random.Random, Path, Path, Path], str]
KINDS: Final[dict[str, DamageFunction]] = {
    "flip": flip,
    "truncate": truncate,
    "empty": empty,
    "missing": remove,
    "older": replace_with_older,
    "swapped": replace_with_foreign,
}

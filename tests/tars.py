"""Unpacks tar files."""

import tarfile
from pathlib import Path


def unpack(packed: Path, folder: Path) -> None:
    with tarfile.open(packed) as archive:
        archive.extractall(folder)

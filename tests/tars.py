"""Unpacks tar files with each Python that lastgood supports."""

import tarfile
from pathlib import Path


def unpack(packed: Path, folder: Path) -> None:
    with tarfile.open(packed) as archive:
        archive.extraction_filter = getattr(tarfile, "data_filter", None)  # Debian 12 has 3.11.2, without filters
        archive.extractall(folder)

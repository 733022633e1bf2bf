"""Opens archives for simulated nodes, which a test may abandon like a killed node."""

import sqlite3
from pathlib import Path

from lastgood_server.node.archive.worker import Archive
from lastgood_server.wal.disk import RealDisk

CONNECTIONS: list[sqlite3.Connection] = []  # conftest.py closes them after each file of tests


def open_archive(folder: Path | str) -> Archive:
    def connect(path: str) -> sqlite3.Connection:
        CONNECTIONS.append(sqlite3.connect(path))
        return CONNECTIONS[-1]

    return Archive(RealDisk(), str(folder), connect)

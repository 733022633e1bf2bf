"""Runs the work of an archivist without threads, and compares the states that it gives."""

from __future__ import annotations

from hashlib import blake2b
from types import SimpleNamespace

HOUR_MS = 3_600_000


def digest(content: bytes) -> bytes:
    return blake2b(content, digest_size=8).digest()


class Inline:
    """Threads that do at once what they are asked for."""

    def pool(self, workers, *, name):
        return SimpleNamespace(submit=lambda work: work(), shutdown=lambda: None)

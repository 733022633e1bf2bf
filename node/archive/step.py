"""One delta as its reader gets it. The reader may be another process, so this module does not depend on the node's
storage."""

from __future__ import annotations

import msgspec


class Back(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """Delta from the state of `newer_lvc`, made at `newer_ms`, to that of `lvc`, with the pages that differ, for
    readers of consecutive states."""

    newer_lvc: int
    newer_ms: int
    tx_id: str | None  # that made the newer one, where it is known
    lvc: int
    size: int
    pages: list[tuple[int, bytes]]  # zeros follow a content that is shorter than its page
    author: int = 0  # author of the newer state (node/tables/authors.py), 0 if unknown

    @property
    def nbytes(self) -> int:
        nbytes = 0
        for _, content in self.pages:  # mostly one, for which `sum` takes four times as long
            nbytes += len(content)
        return nbytes

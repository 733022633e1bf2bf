"""Reports the progress of streams to a node, for `/v1/transfers`: nodes only see their pages, not the stream.

Reporting never delays or ends a stream. If it fails, the list lacks the stream, or shows old progress.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from typing import Final, Protocol

import lastgood
from lastgood.requests import TellTransfer
from lastgood_server.tools.backups.runs import Scope
from lastgood_server.tools.streams.outgoing import Moved, beside
from lastgood_server.tools.streams.sinks import Progress

EVERY_S: Final = 1.0
PEER_CHARS_MAX: Final = 256
REASON_CHARS_MAX: Final = 1024


class Moving(Protocol):
    """A stream that is being sent or received."""

    @property
    def identity(self) -> bytes: ...
    @property
    def bytes_in_all(self) -> int: ...
    @property
    def moved(self) -> Moved: ...


@dataclass(frozen=True)
class Counted:
    """Many small spaces that are reported as one stream."""

    identity: bytes
    bytes_in_all: int
    moved: Moved = field(default_factory=Moved)


class Teller:
    """Reports on one stream. Pass `progress` to the code that moves it."""

    def __init__(self, told: TellTransfer, moving: Moving, shown: Progress | None) -> None:
        self.told = told
        self._moving = moving
        self._shown = shown

    def progress(self, done_bytes: int, total_bytes: int) -> None:
        self.told.done_bytes, self.told.total_bytes = max(done_bytes, self.told.done_bytes), total_bytes
        if self._shown is not None:
            self._shown(done_bytes, total_bytes)

    async def tell(self, store: lastgood.Store) -> None:
        self.told.wire_bytes = self._moving.moved.nbytes
        async with _aside():
            await store.tell_transfer(self.told)

    async def keep_telling(self, store: lastgood.Store) -> None:
        while True:
            await self.tell(store)
            await asyncio.sleep(EVERY_S)


@asynccontextmanager
async def _aside() -> AsyncIterator[None]:
    # Errors don't matter: the report is only for display.
    with suppress(lastgood.LastgoodError, TimeoutError):
        async with asyncio.timeout(EVERY_S * 5):
            yield


async def tell_backed_up(store: lastgood.Store, scope: Scope, where: str) -> None:
    """Reports that a run of backups over `scope` has succeeded; metrics show when.

    A run over named spaces is only reported if there are no others, so that it can't hide a failing nightly run.
    """
    run = TellTransfer(
        id=row_id(bytes.fromhex(scope.folder), where),
        purpose="backup-run",
        direction="out",
        total_bytes=0,
        done_bytes=0,
        state="done",
        peer=where[:PEER_CHARS_MAX],
        prefix=scope.prefix or "",
    )
    async with _aside():
        if scope.prefix is not None or {info.name async for info in store.spaces()} <= {*scope.spaces}:
            await store.tell_transfer(run)


def row_id(identity: bytes, where: str) -> str:
    """Returns an id that is the same for each attempt to move this stream to this place."""
    return f"{identity.hex()}-{hashlib.sha256(where.encode()).hexdigest()[:8]}"


@asynccontextmanager
async def told(
    store: lastgood.Store,
    purpose: str,
    moving: Moving,
    where: str,
    shown: Progress | None,
    *,
    codec: str = "raw",
) -> AsyncIterator[Teller]:
    """Reports on the stream while the block runs, and how it ended. `where`: the other side, without secrets."""
    first = TellTransfer(
        id=row_id(moving.identity, where),
        purpose=purpose,  # type: ignore[arg-type]  # the node checks these two
        direction="out" if purpose in ("send", "backup") else "in",
        total_bytes=moving.bytes_in_all,
        done_bytes=0,
        peer=where[:PEER_CHARS_MAX],
        codec=codec,  # type: ignore[arg-type]
    )
    teller = Teller(first, moving, shown)
    try:
        async with beside(teller.keep_telling(store)):
            yield teller
        teller.told.state, teller.told.done_bytes = "done", teller.told.total_bytes
    except BaseException as error:
        teller.told.state, teller.told.reason = "failed", (str(error) or type(error).__name__)[:REASON_CHARS_MAX]
        raise
    finally:
        await teller.tell(store)


class CombinedProgress:
    """Adds up the progress of several streams that move at the same time."""

    def __init__(self, shown: Progress) -> None:
        self._shown = shown
        self._parts: dict[str, tuple[int, int]] = {}
        self._done_bytes = self._total_bytes = 0

    def part(self, name: str) -> Progress:
        """Returns the function to which one of the streams reports."""

        def report(done_bytes: int, total_bytes: int) -> None:
            done, total = self._parts.get(name, (0, 0))
            self._parts[name] = (done_bytes, total_bytes)
            self._done_bytes += done_bytes - done
            self._total_bytes += total_bytes - total
            self._shown(self._done_bytes, self._total_bytes)

        return report

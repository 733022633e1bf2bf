"""Opens the repository and reports on each space, for the commands of `lastgood backup`."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import Any, Final, TypeVar

import click

import lastgood
from lastgood_server.tools.backups.packing import CHANGED_MIN
from lastgood_server.tools.backups.repository import Repository
from lastgood_server.tools.cli.client import Failure
from lastgood_server.tools.cli.output import Output, notice
from lastgood_server.tools.cli.send import (
    CAUGHT,
    BucketOptions,
    open_objects,
    stopped,
)

T = TypeVar("T")
LARGE_BYTES: Final = 16 << 20
LARGE_AT_ONCE: Final = 2  # each takes about 50 MB of memory
TOLD: Final[tuple[type[Exception], ...]] = (*CAUGHT, lastgood.LastgoodError, OSError)


async def at_place(place: str, bucket: BucketOptions, work: Callable[[Repository], Awaitable[T]]) -> T:
    """Runs work on the backups in a directory or bucket."""
    objects = await asyncio.to_thread(open_objects, place, bucket)  # credentials may come over the network
    try:
        return await work(Repository(objects))
    finally:
        await objects.close()


class Report:
    """Prints a line for each space; at a terminal only a summary, if there are many. `failed`: the failures so far."""

    def __init__(self, out: Output) -> None:
        self._out, self._counts, self._is_brief = out, Counter[str](), False
        self.failed: list[Failure] = []

    def expect(self, spaces: int) -> None:
        self._is_brief = self._out.terminal and spaces >= CHANGED_MIN

    def line(self, document: dict[str, Any] | None, text: str, counted: str, count: int = 1) -> None:
        """`counted`: the words after the number in the summary."""
        if self._is_brief:
            self._counts[counted] += count
            notice(document)
        elif document is None:
            self._out.say(text)
        else:
            self._out.line(document, text)

    def sum_up(self) -> None:
        if self._counts:
            self._out.say(", ".join(f"{count:,} {counted}" for counted, count in self._counts.items()))

    @contextmanager
    def telling(self, what: str) -> Iterator[None]:
        """Reports a failure, and goes on."""
        try:
            yield
        except TOLD as error:
            self.fail(what, error)

    def fail(self, what: str, error: Exception) -> None:
        self.failed.append(stopped(error))
        click.echo(f"{what}: {self.failed[-1].message}", err=True)

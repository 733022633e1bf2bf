"""Helpers that the `lastgood backup` commands share: opening the repository and reporting on each space."""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import Any, Final

import click

import lastgood
from lastgood_server.tools.backups.packing import PACKING_THRESHOLD_SPACES
from lastgood_server.tools.backups.repository import Repository
from lastgood_server.tools.cli.backups.send import STREAM_ERRORS, stream_failure
from lastgood_server.tools.cli.backups.storage_locations import BucketOptions, open_objects
from lastgood_server.tools.cli.client import Failure
from lastgood_server.tools.cli.output import Output, print_notices

LARGE_SPACE_BYTES: Final = 16 << 20
LARGE_SPACE_CONCURRENCY: Final = 2  # each takes about 50 MB of memory
REPORTED_ERRORS: Final[tuple[type[Exception], ...]] = (*STREAM_ERRORS, lastgood.LastgoodError, OSError)


async def with_repository[T](location: str, bucket: BucketOptions, work: Callable[[Repository], Awaitable[T]]) -> T:
    """Opens the backup repository in a directory or bucket, runs `work` on it, and closes it."""
    objects = await asyncio.to_thread(open_objects, location, bucket)  # may block while it fetches credentials
    try:
        return await work(Repository(objects))
    finally:
        await objects.close()


class SpaceReport:
    """Prints the result for each space and collects failures. For many spaces, a terminal gets only a summary."""

    def __init__(self, out: Output) -> None:
        self._out = out
        self._counts = Counter[str]()  # by summary label
        self._summary_only = False
        self.failures: list[Failure] = []

    def set_space_count(self, space_count: int) -> None:
        self._summary_only = self._out.terminal and space_count >= PACKING_THRESHOLD_SPACES

    def add_result(self, document: dict[str, Any] | None, text: str, summary_label: str, count: int = 1) -> None:
        """Prints a result, or adds `count` to the summary under a label such as "spaces restored"."""
        # Only its own line tells the user that a permanent space will now be deleted.
        has_gained_deadline = document is not None and document.get("previous_expires", "") is None
        if self._summary_only and not has_gained_deadline:
            self._counts[summary_label] += count
            print_notices(document)
        elif document is None:
            self._out.say(text)
        else:
            self._out.line(document, text)

    def print_summary(self) -> None:
        if self._counts:
            self._out.say(", ".join(f"{count:,} {summary_label}" for summary_label, count in self._counts.items()))

    @contextmanager
    def catch_failures(self, subject: str) -> Iterator[None]:
        """Reports and suppresses an error in the block, so that the command can continue with other spaces."""
        try:
            yield
        except REPORTED_ERRORS as error:
            self.add_failure(subject, error)

    def add_failure(self, subject: str, error: Exception) -> None:
        failure = stream_failure(error)
        self.failures.append(failure)
        click.echo(f"{subject}: {failure.message}", err=True)

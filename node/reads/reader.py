"""Base of the objects that answer the service's questions about the replicated state."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import TypeVar

from lastgood_server.node.state.registry import Registry

T = TypeVar("T")


class Reader:
    """Reads on the thread that applies, between two entries. The machine sets `registry`, also after a transfer.

    A method named `…_slices` is a long read. It yields None where other work may run, and at last its result.
    """

    registry: Registry

    def _of_present(self, begin: Callable[[Registry], Iterator[T | None]]) -> Iterator[T | None]:
        """Runs a read in slices, and starts it again if an install has replaced the state meanwhile: the undo records
        of the old state are gone, and would look damaged."""
        found = None
        while found is None:
            registry = self.registry
            steps = begin(registry)
            while found is None and registry is self.registry:
                found = next(steps)
                yield found

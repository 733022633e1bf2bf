"""The base class of the objects through which the service layer queries the replicated state.

The *registry* is the object that holds that state.
"""

from collections.abc import Callable, Iterator

from lastgood_server.node.state.registry import Registry


class Reader:
    """Queries the registry on the apply thread, between two log entries.

    The state machine sets `registry`, and replaces it after a snapshot transfer. A method whose name ends in `_slices`
    is a long read: it yields None where other work may run, and finally its result.
    """

    registry: Registry

    def _retry_if_state_replaced[T](self, start_read: Callable[[Registry], Iterator[T | None]]) -> Iterator[T | None]:
        """Runs a long read, and restarts it whenever a snapshot transfer has replaced the registry.

        The undo records of the old registry no longer exist then, and would appear to be corrupt.
        """
        outcome = None
        while outcome is None:
            registry = self.registry
            slices = start_read(registry)
            while outcome is None and registry is self.registry:
                outcome = next(slices)
                yield outcome

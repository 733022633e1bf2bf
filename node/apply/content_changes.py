"""Reports every change to the content that a name has, for the indexes of a node. Apply never depends on it.

Unlike touched.py, it never has to report that any space may have changed. Content changes in only four ways:

- A transaction writes it. Its names are reported at the end of the entry.
- A name is bound or released, whichever operation or timer causes that (`Spaces.on_content_changed`).
- A single space is rolled back (also `Spaces.on_content_changed`).
- A bulk rollback is decided. The spaces that it changes are queued as pending work (`awaiting_rollback`).
"""

from collections.abc import Sequence
from typing import Protocol

from lastgood_server.node.log.commands import JointTx, LogOperation, RefoundOp, Tx
from lastgood_server.node.tables.bulk import BulkBook, BulkEnd, BulkSnapshot


class ContentListener(Protocol):
    """Its methods are called during apply, so they must not raise, block or read the content of spaces."""

    def on_content_changed(self, name: str) -> None:
        """The space with this name may have been written, rolled back, created or deleted."""

    def on_entry_applied(self, *, has_bulk_rollback: bool) -> None: ...

    def on_state_replaced(self) -> None: ...


def report_entry(
    listener: ContentListener, operations: Sequence[LogOperation], bulk: BulkBook, bulk_seq_before: int
) -> None:
    for operation in operations:
        if isinstance(operation, Tx):
            listener.on_content_changed(operation.space)
        elif isinstance(operation, JointTx):
            for part in operation.parts:
                listener.on_content_changed(part.space)
        elif isinstance(operation, RefoundOp):  # A recovery changes the version of every space.
            listener.on_state_replaced()
    listener.on_entry_applied(has_bulk_rollback=bulk.seq != bulk_seq_before and _has_rollback(bulk, bulk_seq_before))


def _has_rollback(bulk: BulkBook, after_seq: int) -> bool:
    return not all(
        isinstance(operation, BulkSnapshot) or (isinstance(operation, BulkEnd) and not operation.is_rollback)
        for operation in map(bulk.operations.get, range(after_seq + 1, bulk.seq + 1))
    )

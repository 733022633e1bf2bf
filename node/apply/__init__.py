"""Applies one committed log entry to the replicated state.

`Applier` dispatches the operations of an entry in order. `Updater` handles updates that roll back unless they are
confirmed before a deadline, and `DiskReserve` estimates an entry's disk space before it is journalled. The result of
apply depends only on the state and the entry. An invalid operation returns a `Refusal` instead of raising an exception,
and deadlines that are due take effect before the entry's own operations.
"""

"""Replicated state that does not belong to a single space.

The tables hold events (`EventBook`), authors (`AuthorTable`), updates (`UpdateTable`), bulk operations (`BulkBook`),
keys (`KvBook`) and the mapping from times to log indexes (`LogClock`). Their contents follow from the log. Every
changed row must be recorded in the table's `Rows`, because a checkpoint writes only those rows. `ClockJumps` is the
exception: it is local to a node, and only reads use it.
"""

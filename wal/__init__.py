"""Append-only logs of checksummed records: the Raft journal and the undo log of before-images.

`RaftJournal` stores log entries, the term and the vote. `UndoLog` stores the bytes that writes have replaced. Both keep
CRC-framed records in preallocated segment files (`SegmentDirectory`) and do all I/O through `Disk`, so tests can
simulate a power failure between any two operations. A record counts as durable only after its sync has completed.
Recovery truncates an unfinished tail, but reports corruption of a record that is known to have been durable.
"""

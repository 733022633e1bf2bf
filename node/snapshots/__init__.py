"""Decides when to take a snapshot, of which kind, and how long to keep it.

`decide_snapshot` (policy.py) compares the dirty-page ratio, the version count and the chain length with the space's
`PolicyRecord`. `take_snapshot` (take.py) freezes the page table as a `SnapshotState` without copying pages. Decisions
use only replicated counters and the entry's `ApplyContext`, so all nodes take and drop the same snapshots. The content
of a snapshot never changes. retention.py contains the rule by which snapshots are removed.
"""

"""Holds the replicated state in memory, and makes immutable copies of it.

`Registry` owns all spaces and tables. `Spaces` keeps recently used spaces as `SpaceState` objects and small idle ones
as `Packed` rows; the decisions of apply must not depend on which form a space has. `Freezer` produces a `FrozenState`
for checkpoints and transfers, which keeps its pages alive and is unaffected by later writes. `Auditor` computes the
digest by which nodes compare their states.
"""

"""Raft consensus, built on a hardened PySyncObj (see docs/raft.md).

`ConsensusCore` decides elections, replication, linearizable reads and membership changes without doing any I/O; start
with its interfaces in seams.py. `Engine` is the only wrapper of PySyncObj's private state, and `Progress` tracks each
follower. `Replica` runs the core on the event loop with the journal and `RaftNetwork`. A vote or an acknowledgement is
sent only after it is durable, and committed entries are applied once, in log order.
"""

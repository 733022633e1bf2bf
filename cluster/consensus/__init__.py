"""Raft consensus, built on a hardened PySyncObj (see docs/internals/raft.md).

`ConsensusCore` implements elections, replication, linearizable reads and membership changes without doing any I/O.
Start with its interfaces in seams.py and its messages in messages.py. `Engine` is the only wrapper of PySyncObj's
private state, and `Progress` tracks each follower. `Replica` runs the core on the event loop with the journal and
`RaftNetwork`. A vote or an acknowledgement is sent only after it is durable, and committed entries are applied once, in
log order.

Terms that this package uses throughout:

- The *engine* is PySyncObj, and the *host* is the code that runs the core: `Replica`, or a test.
- A *hello* is the first frame of a connection, in which a node identifies itself.
- An *incarnation* is the ID of a data directory. A node that starts with an empty disk has a new one.
- A *base* is the log position and digest of a checkpoint.
"""

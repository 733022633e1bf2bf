"""Resumable snapshot transfers to nodes that cannot catch up from the Raft log.

`TransferServer` offers a frozen state, described by a `Manifest` of digests. On the receiving node, `Receiver` decides
what to request without doing I/O (read it first), `TransferClient` handles the sockets, and `TransferStore` stores the
data and records it in a `ProgressFile`. `Fetcher` then installs the complete state atomically. Pages are requested by
digest and verified before use, so a transfer can resume from any peer. Data that is verified and durable is not
requested again.

A state is sent as pages, leaves (the blocks of page tables) and chunks (pieces of the encoded metadata or of the undo
records). frames.py, manifest.py, leaf_entries.py, state_wire.py, row_blocks.py and undo_refs.py own the wire formats.

A *slot* is the place of one page in a node's heap, and a *uid* is the internal ID of a space. A *packed space* is a
small, idle space that is stored as one row of bytes (node/state/packed.py).
"""

"""Resumable snapshot transfers to nodes that cannot catch up from the Raft log.

`TransferServer` offers a frozen state, described by a `Manifest` of digests. On the receiving node, `Receiver` decides
what to request without doing I/O (read it first), `TransferClient` handles the sockets, and `TransferStore` stores the
data and records it in a `ProgressFile`. `Fetcher` then installs the complete state atomically. Pages are requested by
digest and verified before use, so a transfer can resume from any peer. Data that is verified and durable is not
requested again. frames.py, manifest.py, state_wire.py and undo_chunks.py own the wire formats.
"""

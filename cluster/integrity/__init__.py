"""Detects corrupt or diverged data on a running node and repairs it.

`Scrubber` rereads stored data in the background. `PageRepairer` fetches corrupt pages from peers, and `LogRepairer`
repairs the logs and the checkpoint. `AuditCoordinator` compares the state digests of all nodes at the same log index.
A fetched page is accepted only if it matches the expected digest, and an audit makes a node discard its state only if a
majority agrees on a different one.
"""

"""Streams snapshots to and from files, pipes and other clusters.

`format.py` defines the encoding. `outgoing.py` reads pages from a cluster, and `incoming.py` writes them to one.

The *root* of a snapshot is the Merkle root of its pages. The `identity` of a stream is the digest of its header.
"""

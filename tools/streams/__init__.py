"""Streams snapshots to and from files, pipes and other clusters.

`format.py` defines the encoding. `outgoing.py` reads pages from a cluster, and `incoming.py` writes them to one.
"""

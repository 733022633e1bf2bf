"""Snapshots as streams to and from files, pipes and other clusters.

`format.py` owns the bytes. `outgoing.py` reads pages from a cluster, and `incoming.py` writes them to one.
"""

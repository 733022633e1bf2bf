"""Handles the requests for snapshots.

writes.py takes, deletes and pins snapshots on the leader. queries.py lists, compares and reads the snapshots of one
space, and listing.py lists those of many spaces; any node can handle these requests. The state machine decides the kind
and the retention of a snapshot, in node/snapshots.
"""

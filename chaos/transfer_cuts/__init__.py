"""Transfers that are cut on their way, and what that costs. Partitions are in `chaos/faults/partitions.py`."""

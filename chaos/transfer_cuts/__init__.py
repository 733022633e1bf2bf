"""Interrupts snapshot transfers and measures the cost. Other partitions are in `chaos/faults/partitions.py`."""

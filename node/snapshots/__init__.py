"""Snapshots: whether one is full or incremental, and how long it is kept."""

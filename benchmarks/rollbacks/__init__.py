"""Benchmarks of snapshots, rollbacks and repairs."""

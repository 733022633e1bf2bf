"""Benchmarks of the archive: its size, reads of old states, and copies between members."""

"""Benchmarks of saves, loads, writes and reads, and their comparison with other stores."""

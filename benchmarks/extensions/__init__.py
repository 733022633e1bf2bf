"""Benchmarks of optional features: SQLite, keys, routes, fleets, arenas and hot updates."""

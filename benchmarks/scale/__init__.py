"""Benchmarks with very many spaces or long running times."""

"""Fuzzing of every decoder that takes bytes from a disk, a peer or a client (docs/internals/testing.md)."""

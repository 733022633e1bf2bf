"""Decodes what users stored, saved objects and SQLite databases, in a process with limits."""

"""Reads the bytes of a space as a SQLite database. The queries of nodes and of `lastgood.sqlite` share this code."""

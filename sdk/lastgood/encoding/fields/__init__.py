"""Paths, list items and differences of decoded states."""

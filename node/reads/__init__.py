"""Reads of present and past states, which change nothing."""

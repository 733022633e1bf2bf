"""Arranges a payload in the pages of a space, so that a change rewrites few bytes. Start with `placing.py`."""

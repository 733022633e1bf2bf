"""Checks that a value will load as it was saved, and explains which part of it will not."""

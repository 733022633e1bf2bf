"""Replicated tables beside the spaces: events, authors, clocks, updates, bulk operations and keys."""

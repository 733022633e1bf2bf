"""Older states on disk, kept as deltas after the undo log has dropped them."""

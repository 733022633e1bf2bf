"""Follows changes: events, new versions of a space, and who listens to them."""

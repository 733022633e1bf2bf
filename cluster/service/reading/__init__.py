"""Reads from this node's own state, once the barrier allows it: at once, in slices, or when something changes."""

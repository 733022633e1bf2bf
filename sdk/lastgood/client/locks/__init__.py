"""Locks, which elect the one worker that runs a space."""

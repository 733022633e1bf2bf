"""Damages files between the kill and the restart of a node, and checks the outcome for each kind of damage and file."""

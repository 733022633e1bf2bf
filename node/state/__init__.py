"""Spaces in memory, and the frozen copies that checkpoints, audits and transfers read."""

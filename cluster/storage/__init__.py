"""A node's data folder: its lock, its disk space, its checkpoints and its archive."""

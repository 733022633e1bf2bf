"""The state on disk: writes it, loads it after a restart, and checks it."""

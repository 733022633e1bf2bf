"""Commands that back up and restore spaces, and that send and receive snapshots."""

"""Commands for snapshots, rollbacks, repairs and updates."""

"""Commands for rollbacks, repairs and updates."""

"""Commands that take, list, compare, pin and delete snapshots."""

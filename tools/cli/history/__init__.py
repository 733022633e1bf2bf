"""Commands that show what happened in a cluster, and find the change that broke a state."""

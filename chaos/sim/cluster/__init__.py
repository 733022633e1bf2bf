"""A whole cluster of real nodes in one process, on a simulated clock, network and disk."""

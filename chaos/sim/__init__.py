"""Simulated disks and clusters, in which a seed decides every fault."""

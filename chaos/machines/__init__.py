"""Emulates a separate machine for each node, with namespaces, control groups, small disks and skewed clocks."""

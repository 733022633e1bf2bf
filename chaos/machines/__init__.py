"""Machines for faults: namespaces, control groups, small disks and wrong clocks."""

"""Faults on purpose: real and simulated clusters under them, and the judges of what they answered."""

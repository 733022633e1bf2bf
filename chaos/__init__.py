"""Fault injection for real and simulated clusters, and the checkers that verify their responses."""

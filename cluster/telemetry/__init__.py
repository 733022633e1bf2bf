"""Logs, metrics and traces of a node."""

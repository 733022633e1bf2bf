"""Judges the history of a run against a model of the store."""

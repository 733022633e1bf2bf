"""Saved states as JSON, and SQL over databases: loads, saves and their repeats."""

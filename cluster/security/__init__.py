"""Certificates and tokens, and their reloading while a node runs."""

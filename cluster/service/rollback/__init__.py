"""Rollbacks. Those of many spaces all take one path, which `many.py` runs:

parse (`ask.py`) → resolve (node/rollback/resolve.py) → select → plan → submit → report

A dry run leaves out `submit`.
"""

"""Repairs saved states with a function or script of the user, which gets their past: docs/repair.md.

All of it runs in the client. `run.py` has the rules, `past.py` reads what the user's code gets, `answers.py` takes what
it returns, `record.py` remembers what was repaired, `versions.py` finds what came in between, and `undo.py` takes a
repair out again.
"""

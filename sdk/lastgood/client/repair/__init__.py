"""Repairs saved states with the user's function or script, which receives their history. See docs/repair.md.

A repair runs entirely in the client. `run.py` decides what to do with each space, and `phases.py` checks and saves all
spaces safely. `window.py` and `moments.py` select the versions that the user's code receives, and `history.py` reads
them. `responses.py` and `schemas.py` turn a JSON response into a state, which `typed.py` does for Python values.
`races.py` gets that state saved in a busy space. `record.py` stores what was repaired, `versions.py` and `reverted.py`
find what has happened since then, and `undo.py` reverses a repair.

For the console, a node runs the same undo in a sandboxed process (`undo_page`).
"""

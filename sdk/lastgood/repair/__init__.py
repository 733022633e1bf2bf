"""Repairs saved states with a function or script of the user, which gets their past: docs/repair.md.

All of it runs in the client. `run.py` decides what to do with a space, and `phases.py` checks and saves all spaces
safely. `window.py` selects the versions that the user's code gets, and `past.py` reads them. `answers.py` and
`schemas.py` turn its response into a state, and `races.py` gets that saved in a busy space. `record.py` remembers what
was repaired, `versions.py` and `reverted.py` find what has happened since, and `undo.py` reverses a repair.

For the console, a node runs this same undo in a sandboxed process (`undo_page`).
"""

"""The implementation of `Space.change` and `Store.change`.

Start with `call.py`, the retry loop. `edits.py` decides how a changed state is encoded. To preserve undeclared fields,
`origins.py` records them at the load, `rebuilding.py` adds them at the save, and `inheritance.py` handles copies.
"""

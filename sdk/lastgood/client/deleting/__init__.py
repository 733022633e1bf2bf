"""Deletes many spaces from the client, using the listing and the conditional delete. See `Store.delete_many`.

`selection.py` finds the spaces, `retention.py` determines which of them can be restored, and `run.py` deletes them.
"""

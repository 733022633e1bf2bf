"""The operations of apply that change spaces and keys.

transact.py applies a transaction, `Catalogue` creates and deletes spaces and snapshots, and `KeyChanges` changes keys.
A transaction checks its conditions first and then writes all of its ranges or none, producing one version and one undo
record. small_writes.py and whole_pages.py are fast paths whose results must equal those of transact.py.
"""

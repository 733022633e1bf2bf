"""Loads and saves states as JSON, and runs SQL queries on stored databases.

`States` handles the requests and turns each save into an ordinary transaction. `Decoders` runs expensive decoding in
sandboxed processes within a shared `MemoryBudget`, so a corrupt or malicious state cannot exhaust the node. `Repeats`
recognizes a retried save, which must not be applied twice even if the state has changed since.
"""

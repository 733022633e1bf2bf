"""Loads and saves states as JSON, and runs SQL queries on stored databases.

`StateReadHandlers` loads states, and `SaveHandlers` turns each save into an ordinary transaction. `Decoders` runs
expensive decoding in sandboxed processes within a shared `MemoryBudget`, so a corrupt or malicious state cannot exhaust
the node. `RetryDetector` recognizes a retried save, which must not be applied twice even if the state has changed.
"""

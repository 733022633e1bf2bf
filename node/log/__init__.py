"""Defines the contents of Raft log entries and the results of applying them.

A command (commands.py) is a batch of operations, such as `Tx`, with the leader's timestamps. Each operation yields a
typed result or a `Refusal` (results.py). `StateLimits`, the member `Configuration` and the feature level are set
through the log, so all nodes agree on them. Results contain only replicated data. Released encodings must stay
readable, and any change to their meaning needs a new feature level (levels.py).
"""

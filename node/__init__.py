"""The replicated state machine of one node, and its storage.

`StateMachine` (machine.py) is the entry point: it applies committed log entries to the `Registry`, serves reads, and
freezes the state for checkpoints and transfers. The package has no network access, clock or randomness of its own.
Nodes that have applied the same entries therefore have the same replicated state. architecture.md lists the
invariants that the code cites by number.
"""

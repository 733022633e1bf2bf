"""The write path on the leader, from a request to a Raft log entry.

`WriteHandlers` turns a request into an operation, `Batcher` groups concurrent operations, and `WritePipeline` proposes
each batch as one entry. `StageQueue` submits a large transaction in parts, which one final entry makes visible.
`NewLeaderGate` keeps a new leader from planning on outdated state. Success is reported only after the entry is
committed and applied. `WriteLeases` and `HolderMonitor` are kept outside the log, so the validity of a write depends
only on its conditions, which the state machine checks.
"""

"""Manages the data directory of a running node.

`NodeStorage` holds the journal, the page heaps, the undo log and the checkpoint. `CheckpointScheduler` schedules
checkpoints, and `DiskMonitor` reacts to a full disk. `DirectoryLock` ensures that only one process uses the directory.
A corrupt state can be replaced from a peer (`StateReplacer`), but the journal cannot, because it holds the votes and
acknowledgements that the node has given.
"""

"""Writes the state machine to disk, loads it after a restart, and verifies the stored data.

`Checkpointer` freezes the state at one log index and writes it to `CheckpointStore` (LMDB) while writes continue.
`RowIndex` tracks the stored rows so that only changes are written. Page heaps and the undo log are synced before the
single LMDB transaction commits, and the previous checkpoint is released only afterwards. A crash therefore leaves one
complete checkpoint, from which the journal is replayed.
"""

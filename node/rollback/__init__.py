"""Rolls one space or many spaces back to an earlier state.

`Reverter` restores a snapshot by swapping page table leaves, or a version by applying undo records in reverse to a
scratch copy (`PastState`). A bulk rollback is resolved (resolve.py), planned (planning.py) and recorded
(many_spaces.py) in one log entry. `CatchUp` applies it to each space later, but readers see the result immediately.

The live state changes only after all checks have passed. A rollback creates a new version, so version numbers never
decrease.
"""

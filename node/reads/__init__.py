"""Read-only queries of current and historical state.

`StateReader` reads the contents of spaces. The subclasses of `Reader` cover versions, rollbacks, updates, snapshots,
keys and the cluster. No query changes replicated state. A long read is a generator that yields so that apply can
continue; a `PinnedVersion` keeps the pages that it reads unchanged in the meantime.
"""

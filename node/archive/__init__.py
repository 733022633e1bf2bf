"""The archive: the history of all spaces on disk, which outlasts the undo log.

`Archive` (worker.py) owns two SQLite files. `Runs` stores every change, and the states of up to 384 KiB. `Samples`
stores larger states about once a second, as deltas. Both are thinned as they age (forgetting.py). `Gaps` lists what
this node has missed, and run_copy.py and sample_copy.py fill those ranges from another node's archive.

Apply never reads the archive, and no write waits for it. The runs of a space never overlap, and a thinned run still
covers its versions. A range of versions that no run covers is therefore unknown; it never means "unchanged".
"""

"""The archive: the history of all spaces on disk, which outlasts the undo log.

`Archive` (worker.py) owns two SQLite files. `ChangesDatabase` stores every change, and the states of up to 384 KiB.
`SamplesDatabase` stores larger states about once a second, as deltas. Both are thinned as they age (eviction.py).
`GapList` lists what this node has missed, and run_copy.py and sample_copy.py fill those ranges from another node's
archive.

Apply never reads the archive, and no write waits for it. The runs of a space never overlap, and a thinned run still
covers its versions. A range of versions that no run covers is therefore unknown; it never means "unchanged".

The modules use these terms:

- A *period* is the interval, about a minute, whose changes are moved from the undo log to the archive together.
- A *run* holds the consecutive changes of one space in one period. A *block* holds many runs, compressed together.
- The *metadata* of a change is a row of numbers, such as its version, time and author (records.py).
- A *tier* holds the history of one resolution. The SQL tables call it `level`. *Thinning* moves history to the next
  coarser tier.
- A *sample* is a state of a large space, recorded about once a second. A *delta* turns a sample into an older one.
- A *gap* is a range of versions that this node lacks, and has registered in order to fetch it from a peer.
- *Extra detail* is the changes and samples that are older than a day. It is retained only in spare disk space.
- A *protected* block holds changes around a deploy (deploys.py), which a full archive does not thin.
- A *chain* is a sequence of deltas between samples. Its *head* is its newest state, and its *anchor* is a state that is
  stored completely (store.py).
"""

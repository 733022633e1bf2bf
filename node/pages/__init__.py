"""Stores pages and shares them between versions by copy-on-write.

A `Heap` is a memory-mapped file of reference-counted page slots. A page `Table` maps the pages of a space to slots in
blocks of 256 entries (`Leaf`), which the live state shares with snapshots and checkpoints. A shared slot or leaf is
copied before it is written, and a slot is reused only when nothing refers to it. Slot numbers are local to a node,
whereas digests depend only on content and can be compared between nodes.
"""

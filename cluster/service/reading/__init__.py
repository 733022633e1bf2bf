"""Serves reads and watches from this node's own state.

data.py and metadata.py handle the requests for spaces, using `Reads` to pin their versions. keys.py handles those for
keys. Unless the client accepts stale data, a read first waits at the barrier (barrier.py) until the node has applied a
commit index that a quorum has confirmed. It therefore sees every change that was acknowledged before it began. Long
reads run in slices (slicer.py) so that they do not block the event loop, and watches sleep until apply reports a change
(waits.py).
"""

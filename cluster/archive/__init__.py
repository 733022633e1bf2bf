"""Maintains this node's archive, reads history from the archives of other members, and copies it to fill gaps.

`Archivist` (archivist.py) maintains and reads the local archive, whose storage is implemented in node/archive.

complete.py is the only module that decides whether a range of history is missing. Every reader that traverses or counts
changes uses it, so a request either has the same result on every node or is refused. filling.py fetches the missing
ranges in the background. Both send their requests through `PeerHistory` (peers.py). `HistoryServer` (serving.py)
responds from local history only, so a request is never forwarded.
"""

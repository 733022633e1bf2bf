"""History across members: reads that need another node's archive, and the copy that fills this node's gaps.

`History` (complete.py) is the one place that decides whether a range of history is missing. Every reader that walks or
counts changes goes through it, so a request gets the same result on every node or is refused. `Filler` (filling.py)
fetches the missing ranges in the background. Both ask through `PeerHistory` (peers.py), and `HistoryServer`
(serving.py) answers from the local archive alone, so a request is never passed on.
"""

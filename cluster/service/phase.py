"""Phase of a node between its start and its stop."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass
class Phase:
    """Set by the runtime."""

    caught_up: bool = False  # this node has applied everything that was committed when it started
    draining: bool = False  # the node was told to stop

"""The life cycle of a node, from startup to shutdown."""

from dataclasses import dataclass


@dataclass
class Phase:
    """Tells the service whether the node is starting or stopping. The runtime sets all fields."""

    caught_up: bool = False  # this node has applied everything that was committed when it started
    draining: bool = False  # a graceful shutdown has begun
    changes_when_caught_up: int = 0  # `ClusterReader.changes` at that moment, which counts only replayed changes

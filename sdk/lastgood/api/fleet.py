"""Contract of nodes and clients about fleets: whether a cluster belongs to one, and the headers of plain HTTP."""

from __future__ import annotations

from typing import Final

import msgspec

SHARES: Final = 1024
FLEET_NAME: Final = "fleet/name"
"""Key with the name that this cluster has in the map. Fleets that 0.4.0 made lack it."""
MISSING: Final = "Lastgood-Missing-Clusters"
"""A header of lists: the clusters of the fleet that the list lacks, as `b=URL, c=URL`."""


class _Outline(msgspec.Struct):
    version: int
    clusters: dict[str, str]
    shares: str


def is_map(value: bytes | None) -> bool:
    """Tells whether a value of the key FLEET_MAP is the map of a fleet, of any release. Otherwise the key is a user's.

    Apply decides by it, so a change needs a feature level.
    """
    try:
        found = msgspec.json.decode(value or b"", type=_Outline)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
        return False
    return len(found.shares) == SHARES and set(found.shares) <= found.clusters.keys()

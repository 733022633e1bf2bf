"""The fleet definitions that nodes and clients share, including how to recognize that a cluster belongs to a fleet."""

from typing import Final

import msgspec

SHARES: Final = 1024  # the number of hash ranges of space names that a fleet's map assigns to its clusters
FLEET_NAME: Final = "fleet/name"
"""The key that stores this cluster's name in the fleet's map. Fleets created by release 0.4.0 do not have it."""
MISSING_CLUSTERS_HEADER: Final = "Lastgood-Missing-Clusters"
"""The response header that names the clusters whose spaces are missing from a listing, as `b=URL, c=URL`."""


class _MapOutline(msgspec.Struct):
    """The fields that a fleet's map has in every release."""

    version: int
    clusters: dict[str, str]
    shares: str  # for each share, the one-letter name of its cluster


def is_fleet_map(value: bytes | None) -> bool:
    """Returns whether a value of the key `FLEET_MAP` is a fleet's map, from any release, rather than user data.

    Apply depends on the result, so any change to this function needs a feature level.
    """
    try:
        outline = msgspec.json.decode(value or b"", type=_MapOutline)
    except msgspec.MsgspecError, UnicodeDecodeError, RecursionError:
        return False
    return len(outline.shares) == SHARES and set(outline.shares) <= outline.clusters.keys()

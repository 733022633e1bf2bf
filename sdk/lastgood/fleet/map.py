"""The map of a fleet: its clusters, and in which of them a space is. All clusters have the same map."""

from __future__ import annotations

import string
from collections.abc import Mapping
from typing import Final

import msgspec
from msgspec import Struct

from lastgood.api.fleet import SHARES, is_map
from lastgood.api.shares import hash_of
from lastgood.connection.endpoints import parse_endpoints
from lastgood.errors import BadRequest

_SHIFT: Final = 32 - SHARES.bit_length() + 1


class Map(Struct, frozen=True, forbid_unknown_fields=True):
    """Clusters by their names, each one letter, with the addresses of their nodes.

    shares: For each of 1,024 shares of all names the letter of the cluster that has these spaces.
    copied: Id of the newest update from before one cluster was split into these: each has it, and all older ones.
    """

    version: int
    clusters: dict[str, str]
    shares: str
    copied: int = 0

    @property
    def first(self) -> str:
        """The cluster that stores all keys: the programs' keys, and the keys that coordinate the fleet."""
        return min(self.clusters)

    def common_home(self, spaces: list[str]) -> str:
        """Returns the cluster that stores all spaces of an atomic save. Raises BadRequest if there is none."""
        home = self.home(spaces[0])
        for space in spaces:
            if self.home(space) != home:
                places = f"{spaces[0]!r} is in cluster {home} and {space!r} is in cluster {self.home(space)}"
                raise BadRequest(f"an atomic save cannot span clusters of a fleet: {places}", extra={"space": space})
        return home

    def home(self, space: str) -> str:
        return self.shares[hash_of(space) >> _SHIFT]


def new_map(clusters: Mapping[str, str]) -> Map:
    """Spreads all names evenly. Raises ValueError for a cluster name that is not a letter, or an invalid address."""
    for name in clusters:
        if len(name) != 1 or name not in string.ascii_lowercase:
            raise ValueError(f"{name!r} is not a valid cluster name; use one of the letters a to z")
    if len(clusters) < 2:
        raise ValueError("a fleet requires at least two clusters")
    names = sorted(clusters)
    addresses = {name: ",".join(parse_endpoints(clusters[name])) for name in names}
    places = [url for urls in addresses.values() for url in urls.split(",")]
    if twice := next((url for url in places if places.count(url) > 1), None):
        raise ValueError(f"{twice} is listed for two clusters")
    return Map(1, addresses, "".join(names[share % len(names)] for share in range(SHARES)))


def read_map(value: bytes | None) -> Map | None:
    """Returns the map in a value of the key FLEET_MAP; None if the key is a user's own. Raises BadRequest for the map
    of a later release."""
    try:
        return msgspec.json.decode(value or b"", type=Map) if is_map(value) else None
    except msgspec.ValidationError as error:
        raise BadRequest(f"this release can't read the fleet's map, the key fleet/map: {error}") from None

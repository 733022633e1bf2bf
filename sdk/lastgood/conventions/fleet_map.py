"""The map of a fleet, which lists its clusters and assigns each space to one. All clusters store the same map."""

import string
from collections.abc import Mapping
from typing import Final

import msgspec
from msgspec import Struct

from lastgood.api.fleet import SHARES, is_fleet_map
from lastgood.api.shares import hash_of
from lastgood.connection.endpoints import parse_endpoints
from lastgood.errors import BadRequest

_HASH_SHIFT: Final = 32 - SHARES.bit_length() + 1  # the top bits of a name's 32-bit hash select its share


class FleetMap(Struct, frozen=True, forbid_unknown_fields=True):
    """Assigns each space to its *home* cluster.

    clusters: The node addresses of each cluster, by its name, which is one letter.
    shares: The letter of the home cluster for each of the 1,024 hash ranges (*shares*) of space names.
    copied: The ID of the last update before one cluster was split into these. Each has a copy of all updates up to it.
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
                locations = f"{spaces[0]!r} is in cluster {home} and {space!r} is in cluster {self.home(space)}"
                raise BadRequest(f"an atomic save cannot span clusters of a fleet: {locations}", extra={"space": space})
        return home

    def home(self, space: str) -> str:
        return self.shares[hash_of(space) >> _HASH_SHIFT]


def new_map(clusters: Mapping[str, str]) -> FleetMap:
    """Spreads all names evenly. Raises ValueError for a cluster name that is not a letter, or an invalid address."""
    for name in clusters:
        if len(name) != 1 or name not in string.ascii_lowercase:
            raise ValueError(f"{name!r} is not a valid cluster name; use one of the letters a to z")
    if len(clusters) < 2:
        raise ValueError("a fleet requires at least two clusters")
    names = sorted(clusters)
    addresses = {name: ",".join(parse_endpoints(clusters[name])) for name in names}
    all_urls = [url for urls in addresses.values() for url in urls.split(",")]
    if duplicate_url := next((url for url in all_urls if all_urls.count(url) > 1), None):
        raise ValueError(f"{duplicate_url} is listed for two clusters")
    return FleetMap(1, addresses, "".join(names[share % len(names)] for share in range(SHARES)))


def read_map(value: bytes | None) -> FleetMap | None:
    """Decodes the value of the key FLEET_MAP. Returns None if an application uses that key for its own data.

    Raises BadRequest for a map that a later release has written.
    """
    try:
        return msgspec.json.decode(value or b"", type=FleetMap) if is_fleet_map(value) else None
    except msgspec.ValidationError as error:
        raise BadRequest(f"this release can't read the fleet's map, the key fleet/map: {error}") from None

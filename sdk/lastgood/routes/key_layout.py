"""The keys in which a route is stored.

- `route/SERVICE/current` names the active version.
- `route/SERVICE/VERSION/rules` contains the rules of a version.
- `route/SERVICE/spaces` contains the prefix of the spaces that move with the route.
- `route/SERVICE/release` describes the latest release.

The last two are separate keys because older clients reject rules with unknown members, but ignore unknown keys.

A *route* assigns each user of a service to a *version*, which here is a build of that service, not an LVC.
"""

import re
from typing import Final, NamedTuple

ROUTES_PREFIX: Final = "route/"
_KEY: Final = re.compile(r"route/([^/]*)/(?:(current|spaces|release)|([^/]*)/(rules))\Z")


class RouteKey(NamedTuple):
    """A parsed key of a route. `part` is `current`, `spaces`, `release` or `rules`; only `rules` has a version."""

    service: str
    part: str
    version: str | None


def service_prefix(service: str) -> str:
    return f"{ROUTES_PREFIX}{service}/"


def current_key(service: str) -> str:
    return f"{ROUTES_PREFIX}{service}/current"


def spaces_key(service: str) -> str:
    return f"{ROUTES_PREFIX}{service}/spaces"


def release_key(service: str) -> str:
    return f"{ROUTES_PREFIX}{service}/release"


def rules_key(service: str, version: str) -> str:
    return f"{ROUTES_PREFIX}{service}/{version}/rules"


def parse_key(key: str) -> RouteKey | None:
    """Parses a key. Returns None if it does not belong to a route."""
    match = _KEY.match(key)
    if match is None:
        return None
    service, service_part, version, version_part = match.groups()
    return RouteKey(service, service_part or version_part, version)

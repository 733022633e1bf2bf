"""Detects changes of routes.

The keys `route/<service>/…` determine which version of a service handles a user, so each change is recorded as an event
with its author. `current` names the active version of the route, `<version>/rules` holds its rules, and `spaces` holds
the name prefix of the service's spaces.
"""

from itertools import islice
from typing import Final

from lastgood_server.node.snapshots.context import ApplyContext
from lastgood_server.node.state.registry import Registry
from lastgood_server.node.tables.keys import (
    KvBook,
)

ROUTE_KEY_PREFIX: Final = "route/"
EVENT_VERSION_BYTES_MAX: Final = 128  # An event truncates a longer version name.


def rerouted_space_prefixes(key_table: KvBook, since_seq: int) -> list[str]:
    """Returns the space prefixes of the routes whose version or rules have changed since `since_seq` in the key log."""
    new_changes = islice(reversed(key_table.log), key_table.meta.log_seq - since_seq)
    old_rows = {change.key: change.before for change in new_changes}

    def old_and_new_values(key: str) -> set[str]:
        rows = (old_rows.get(key), key_table.get(key))
        return {row.value.decode("utf-8", "replace") for row in rows if row is not None and row.value is not None}

    changed_routes = {"/".join(key.split("/")[:2]) for key in old_rows if key.startswith(ROUTE_KEY_PREFIX)}
    prefixes = set[str]()
    for route in changed_routes:
        versions = old_and_new_values(f"{route}/current")
        routing_keys = [f"{route}/current", *(f"{route}/{version}/rules" for version in versions)]
        if any(key in old_rows for key in routing_keys):
            prefixes |= old_and_new_values(f"{route}/spaces")
    return sorted(prefixes)


def emit_route_events(registry: Registry, entry: ApplyContext, since_seq: int, reason: str | None) -> None:
    """Emits one event for each service whose route keys have changed since `since_seq` in the key log."""
    key_table = registry.kv
    changed_keys = (change.key for change in islice(reversed(key_table.log), key_table.meta.log_seq - since_seq))
    key_paths = [key.split("/", 2) for key in changed_keys if key.startswith(ROUTE_KEY_PREFIX)]
    for service in sorted({path[1] for path in key_paths if len(path) > 2}):
        row = key_table.get(f"{ROUTE_KEY_PREFIX}{service}/current")
        version = (
            None if row is None or row.value is None else row.value[:EVENT_VERSION_BYTES_MAX].decode("utf-8", "replace")
        )
        body = {"service": service, "version": version, "reason": reason}
        registry.events.add(entry.index, "route.changed", "", entry.wall_ms, body)

"""Translates update IDs and undo labels between their local and fleet-wide forms.

Each cluster numbers its own updates and rollbacks, so the fleet-wide form also identifies the cluster.

An *undo label* names the snapshots that reverse a rollback. A *part* is one cluster's share of an update that spans the
fleet (`steps.py`).
"""

import re
from typing import Final

from lastgood.api import requests
from lastgood.api.moments import UNDO_LABEL_PREFIX
from lastgood.conventions.fleet_map import FleetMap

IDS_PER_CLUSTER: Final = 10**9  # the updates of cluster `b` start at 2,000,000,001; the first cluster keeps its IDs
RECOVERY_ID_JUMP: Final = 1 << 40  # each `lastgood recover` adds this to the IDs of a cluster
UPDATE_KEYS_PREFIX: Final = "fleet/update/"
"""Prefix of the keys that record updates over several clusters, and of those that mark their parts."""
UNDO_LABEL_PATTERN: Final = re.compile(rf"(@{UNDO_LABEL_PREFIX})([a-z]?)([0-9]+)")
"""Matches the undo label of a rollback in one cluster: its prefix, the optional cluster name, and its number."""


def to_fleet_update_id(fleet_map: FleetMap, cluster: str, local_id: int, keys: str | None = None) -> int:
    """Returns the fleet-wide ID of a cluster's update.

    A part of a fleet update, which is recognized by its `keys`, gets the ID of the whole update.
    """
    # Updates up to the ID `copied` predate the split into a fleet, so all clusters have them under the same ID.
    keeps_id = cluster == fleet_map.first or local_id <= fleet_map.copied
    cluster_number = 0 if keeps_id else ord(cluster) - ord("a") + 1
    return parent_update_id(keys) or cluster_number * IDS_PER_CLUSTER + local_id


def split_fleet_update_id(fleet_map: FleetMap, fleet_id: int) -> tuple[str, int]:
    """Splits a fleet-wide update ID into the name of a cluster, which need not exist, and the local ID."""
    cluster_number = fleet_id % RECOVERY_ID_JUMP // IDS_PER_CLUSTER
    cluster = chr(ord("a") + cluster_number - 1) if cluster_number else fleet_map.first
    return cluster, fleet_id - cluster_number * IDS_PER_CLUSTER


def parent_update_id(keys: str | None) -> int | None:
    """Returns the ID of the fleet update to which a part with this key prefix belongs, or None if it is not a part."""
    match = re.fullmatch(f"{UPDATE_KEYS_PREFIX}([0-9]+)/", keys or "")
    return None if match is None else int(match[1])


def replace_update_id(detail: str, local_id: int, fleet_id: int) -> str:
    """Replaces the local ID of an update in an error message with its fleet-wide ID."""
    return re.sub(rf"\bupdate {local_id}\b", f"update {fleet_id}", detail)


def to_fleet_label(cluster: str, label: str | None) -> str | None:
    """Adds the cluster's name to an undo label. Other labels are returned unchanged."""
    match = UNDO_LABEL_PATTERN.fullmatch(label or "")
    if match is None:
        return label
    prefix, _, number = match.groups()
    return prefix + cluster + number


def to_local_label(cluster: str, label: str) -> str:
    """Removes this cluster's name from an undo label. Other labels are returned unchanged."""
    match = UNDO_LABEL_PATTERN.fullmatch(label)
    if match is None:
        return label
    prefix, label_cluster, number = match.groups()
    return prefix + label_cluster.removeprefix(cluster) + number


FIRST_CLUSTER_REQUESTS: Final = (
    requests.ListKeys,
    requests.PostKeys,
    requests.ListKeyChanges,
    requests.PostKeysRollback,
    requests.GetRoute,
)
"""Requests about keys, which are in the first cluster."""
UPDATE_ID_REQUESTS: Final = (
    requests.GetUpdate,
    requests.ListUpdateSpaces,
    requests.HoldUpdate,
    requests.ConfirmUpdate,
    requests.AbortUpdate,
    requests.ExtendUpdate,
)
"""Requests that refer to one update by its ID."""


def prefixes_overlap(prefix: str, other_prefix: str) -> bool:
    """Returns whether a name can begin with both prefixes."""
    return prefix.startswith(other_prefix) or other_prefix.startswith(prefix)

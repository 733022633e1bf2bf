"""Fleet-wide ids of updates and labels of undos. Each cluster numbers its own, so the fleet adds the cluster's name."""

from __future__ import annotations

import re
from typing import Final

from lastgood.fleet.map import Map

IDS: Final = 10**9  # updates of cluster `b` are 2,000,000,001 and so on; the first cluster keeps its own ids
RECOVERED: Final = 1 << 40  # each `lastgood recover` adds this to the ids of a cluster
UPDATES: Final = "fleet/update/"
"""Prefix of the keys that record updates over several clusters, and of those that mark their parts."""
UPDATE_MOMENT: Final = "update:"
UNDO: Final = re.compile(r"(@before-rollback-)([a-z]?)([0-9]+)")
"""Label that a rollback in one cluster leaves, with or without the cluster's name."""


def update_in(found: Map, cluster: str, own: int, keys: str | None = None) -> int:
    """Returns the fleet-wide id of a cluster's update. A part, known by its `keys`, gets the id of the whole update."""
    place = 0 if cluster == found.first or own <= found.copied else ord(cluster) - ord("a") + 1
    return whole_of(keys) or place * IDS + own


def place_of(found: Map, update: int) -> tuple[str, int]:
    """Returns the cluster that a fleet-wide id names, which need not exist, and the id there."""
    place = update % RECOVERED // IDS
    return chr(ord("a") + place - 1) if place else found.first, update - place * IDS


def whole_of(keys: str | None) -> int | None:
    """Returns the id of the first cluster's update that one with these keys is a part of, None if there is none."""
    found = re.fullmatch(f"{UPDATES}([0-9]+)/", keys or "")
    return None if found is None else int(found[1])


def with_update(detail: str, own: int, shown: int) -> str:
    """Returns the text of a refusal with the fleet-wide id of its update."""
    return re.sub(rf"\bupdate {own}\b", f"update {shown}", detail)


def undo_in(cluster: str, label: str | None) -> str | None:
    """Returns the label of an undo as the fleet knows it."""
    undo = UNDO.fullmatch(label or "")
    return label if undo is None else undo[1] + cluster + undo[3]


def own_label(cluster: str, label: str) -> str:
    """Returns a label as the nodes of that cluster know it."""
    undo = UNDO.fullmatch(label)
    return label if undo is None else undo[1] + undo[2].removeprefix(cluster) + undo[3]

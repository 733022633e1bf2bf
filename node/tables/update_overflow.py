"""Holds the *overflow*: the second allowance for ended updates, from level TENANT_SHARES on.

An update enters it when newer ones displace it from the first allowance (updates.py). When the overflow is full, the
tenant that holds the most loses its oldest update, so a busy tenant displaces only its own.

An update may therefore be forgotten before an older one with the same label, which that label must not denote instead.
If the two overlap, the older one is marked as *superseded*. Otherwise, the label still denotes it for its own spaces.
"""

import heapq
from bisect import bisect_left, insort
from collections import Counter
from typing import Final, NamedTuple

from msgspec import UNSET

from lastgood_server.node.log.results import UpdateInfo
from lastgood_server.node.tables.rows import Rows

# A *scope* is a prefix, or a name followed by this character, which no name contains.
NAME_END: Final = " "


class UpdateTenant(NamedTuple):
    """The tenant that opened an update. It is empty for an update from before level TENANT_SHARES."""

    name: str = ""
    is_in_overflow: bool = False
    is_superseded: bool = False


class UpdateOverflow:
    """Decides which displaced update is forgotten next. Only apply modifies it."""

    def __init__(self) -> None:
        self.tenants = Rows[int, UpdateTenant]()  # by update ID
        # label -> ID of its newest forgotten update, as long as an older update with that label is retained
        self.forgotten_labels = Rows[str, int]()
        self.ids: set[int] = set()
        # label -> scope -> ascending IDs of the updates that are not superseded
        self._ids_by_scope: dict[str, dict[str, list[int]]] = {}
        self.space_count = 0
        self._space_counts = Counter[str]()  # by tenant
        self._end_orders: dict[str, list[tuple[int, int]]] = {}  # by tenant: heap of (log index of the end, ID)

    def __contains__(self, update_id: int) -> bool:
        return update_id in self.ids

    def is_superseded(self, info: UpdateInfo) -> bool:
        """Returns whether a newer update with the same label, which overlapped this one, has been forgotten."""
        return info.id in self.ids and self.tenants.rows[info.id].is_superseded

    def has_forgotten_newer(self, info: UpdateInfo) -> bool:
        """Returns whether the update is in the overflow, and any newer one with its label has been forgotten."""
        return info.id in self.ids and self.forgotten_labels.rows.get(info.label, 0) > info.id

    def add(self, info: UpdateInfo) -> None:
        """Accepts an update that has been displaced from the first allowance."""
        tenant = self.tenants.rows.get(info.id, UpdateTenant()).name
        self.tenants.put(info.id, UpdateTenant(tenant, is_in_overflow=True))
        self.index(info)

    def index(self, info: UpdateInfo) -> None:
        tenant = self.tenants.rows[info.id].name
        self.ids.add(info.id)
        if not self.is_superseded(info):
            for scope in _scopes_of(info):
                insort(self._ids_by_scope.setdefault(info.label, {}).setdefault(scope, []), info.id)
        self.space_count += info.counted_spaces
        self._space_counts[tenant] += info.counted_spaces
        heapq.heappush(self._end_orders.setdefault(tenant, []), (info.ended_index or 0, info.id))

    def evict(self, ended: dict[int, UpdateInfo]) -> UpdateInfo:
        """Removes the oldest update of the tenant that holds the most. Among equal tenants, the oldest update goes."""
        tenant = min(self._end_orders, key=lambda name: (-self._space_counts[name], self._end_orders[name][0]))
        _, update_id = heapq.heappop(self._end_orders[tenant])
        info = ended[update_id]
        if not self.is_superseded(info):
            self._unindex_scopes(info)
        self.ids.remove(update_id)
        self.tenants.drop(update_id)
        self.space_count -= info.counted_spaces
        self._space_counts[tenant] -= info.counted_spaces
        if not self._end_orders[tenant]:
            del self._end_orders[tenant], self._space_counts[tenant]
        return info

    def record_forgotten(self, info: UpdateInfo, oldest_retained_id: int | None, ended: dict[int, UpdateInfo]) -> None:
        """Records an evicted update, given the oldest update with its label that is still retained."""
        newest_forgotten_id = max(info.id, self.forgotten_labels.rows.get(info.label, 0))
        if oldest_retained_id is not None and oldest_retained_id < newest_forgotten_id:
            self.forgotten_labels.put(info.label, newest_forgotten_id)
            for update_id in self._older_overlapping_ids(info):
                self._unindex_scopes(ended[update_id])
                self.tenants.put(update_id, self.tenants.rows[update_id]._replace(is_superseded=True))
        elif info.label in self.forgotten_labels.rows:
            self.forgotten_labels.drop(info.label)

    def _older_overlapping_ids(self, info: UpdateInfo) -> list[int]:
        """Returns the older updates with the same label that overlap this one, and are not yet superseded."""
        ids_by_scope = self._ids_by_scope.get(info.label, {})
        own_scopes = _scopes_of(info) | {part.space + NAME_END for part in info.parts}
        scopes = {scope[:length] for scope in own_scopes for length in range(len(scope) + 1)}
        if info.spaces and info.prefix is not UNSET:  # It does not list the spaces under its prefix.
            scopes.update(scope for scope in ids_by_scope if scope.startswith(info.prefix))
        older_ids: set[int] = set()
        for scope in scopes & ids_by_scope.keys():
            ids = ids_by_scope[scope]
            older_ids.update(ids[: bisect_left(ids, info.id)])
        return sorted(older_ids)

    def _unindex_scopes(self, info: UpdateInfo) -> None:
        for scope in _scopes_of(info):
            ids_by_scope = self._ids_by_scope[info.label]
            ids_by_scope[scope].remove(info.id)
            if not ids_by_scope[scope]:
                del ids_by_scope[scope]
            if not ids_by_scope:
                del self._ids_by_scope[info.label]

    def restore(self, tenants: dict[int, UpdateTenant], forgotten_labels: dict[str, int]) -> None:
        """Loads the rows of a checkpoint. `UpdateTable.restore` must run next."""
        self.tenants.rows.update(tenants)
        self.ids.update(update_id for update_id, tenant in tenants.items() if tenant.is_in_overflow)
        self.forgotten_labels.rows.update(forgotten_labels)


def _scopes_of(info: UpdateInfo) -> set[str]:
    names = {part.space + NAME_END for part in info.parts}
    if info.prefix is UNSET:
        return names
    return {info.prefix, *(name for name in names if not name.startswith(info.prefix))}

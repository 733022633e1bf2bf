"""Holds the *overflow*: the second allowance for ended updates, from level TENANT_SHARES on.

An update enters it when newer ones displace it from the first allowance (updates.py). When the overflow is full, the
tenant that holds the most loses its oldest update, so a busy tenant displaces only its own.

An update may therefore be forgotten before an older one with the same label, which that label must not denote instead.
As long as such an older update is retained, `forgotten_labels` records which spaces the forgotten one covered.
"""

from __future__ import annotations

import heapq
from collections import Counter
from typing import Final, NamedTuple

from msgspec import UNSET

from lastgood_server.node.log.results import UpdateInfo
from lastgood_server.node.tables.rows import Rows

# Apply depends on these: a change needs a new feature level (node/log/levels.py).
SCOPES_PER_LABEL_MAX: Final = 64
# A *scope* is a prefix, or a name followed by this character, which no name contains.
NAME_END: Final = " "


class UpdateTenant(NamedTuple):
    """The tenant that opened an update. It is empty for an update from before level TENANT_SHARES."""

    name: str = ""
    is_in_overflow: bool = False


class UpdateOverflow:
    """Decides which displaced update is forgotten next. Only apply modifies it."""

    def __init__(self) -> None:
        self.tenants = Rows[int, UpdateTenant]()  # by update ID
        self.forgotten_labels = Rows[str, dict[str, int]]()  # label -> scope -> ID of the newest forgotten update
        self.space_count = 0
        self._space_counts = Counter[str]()  # by tenant
        self._end_orders: dict[str, list[tuple[int, int]]] = {}  # by tenant: heap of (log index of the end, ID)

    def __contains__(self, update_id: int) -> bool:
        return self.tenants.rows.get(update_id, UpdateTenant()).is_in_overflow

    def has_forgotten(self, label: str, scope: str, *, after_id: int = 0) -> bool:
        """Returns whether a forgotten update with this label and a higher ID is recorded that may overlap `scope`."""
        return any(
            forgotten_id > after_id and (scope.startswith(forgotten_scope) or forgotten_scope.startswith(scope))
            for forgotten_scope, forgotten_id in self.forgotten_labels.rows.get(label, {}).items()
        )

    def add(self, info: UpdateInfo) -> None:
        """Accepts an update that has been displaced from the first allowance."""
        tenant = self.tenants.rows.get(info.id, UpdateTenant()).name
        self.tenants.put(info.id, UpdateTenant(tenant, is_in_overflow=True))
        self.index(info)

    def index(self, info: UpdateInfo) -> None:
        tenant = self.tenants.rows[info.id].name
        self.space_count += info.counted_spaces
        self._space_counts[tenant] += info.counted_spaces
        heapq.heappush(self._end_orders.setdefault(tenant, []), (info.ended_index or 0, info.id))

    def evict(self, ended: dict[int, UpdateInfo]) -> UpdateInfo:
        """Removes the oldest update of the tenant that holds the most. Among equal tenants, the oldest update goes."""
        tenant = min(self._end_orders, key=lambda name: (-self._space_counts[name], self._end_orders[name][0]))
        _, update_id = heapq.heappop(self._end_orders[tenant])
        info = ended[update_id]
        self.tenants.drop(update_id)
        self.space_count -= info.counted_spaces
        self._space_counts[tenant] -= info.counted_spaces
        if not self._end_orders[tenant]:
            del self._end_orders[tenant], self._space_counts[tenant]
        return info

    def record_forgotten(self, info: UpdateInfo, oldest_retained_id: int | None) -> None:
        """Records the scopes of a forgotten update, given the oldest update with its label that is still retained."""
        old_scopes = self.forgotten_labels.rows.get(info.label, {})
        scopes = {}
        if oldest_retained_id is not None:
            scopes = {scope: update_id for scope, update_id in old_scopes.items() if update_id > oldest_retained_id}
            if info.id > oldest_retained_id:
                scopes |= {scope: max(info.id, scopes.get(scope, 0)) for scope in _scopes_of(info)}
        if scopes:
            self.forgotten_labels.put(info.label, _shortened(scopes))
        elif old_scopes:
            self.forgotten_labels.drop(info.label)

    def restore(self, tenants: dict[int, UpdateTenant], forgotten_labels: dict[str, dict[str, int]]) -> None:
        """Loads the rows of a checkpoint. `UpdateTable.restore` must run next."""
        self.tenants.rows.update(tenants)
        self.forgotten_labels.rows.update(forgotten_labels)


def _scopes_of(info: UpdateInfo) -> list[str]:
    """Returns the scopes of an update. One that covers only keys gets a scope that overlaps only the empty prefix."""
    if info.prefix is UNSET:
        return [part.space + NAME_END for part in info.parts] or [NAME_END]
    return [info.prefix, *(part.space + NAME_END for part in info.parts if not part.space.startswith(info.prefix))]


def _shortened(scopes: dict[str, int]) -> dict[str, int]:
    """Shortens the longest scopes until few enough remain. This can only make more labels fail."""
    by_age = sorted(scopes.items(), key=lambda item: item[1])  # Where scopes merge, the newest ID prevails.
    length = max(map(len, scopes))
    while len(scopes) > SCOPES_PER_LABEL_MAX:
        length -= 1
        scopes = {scope[:length]: update_id for scope, update_id in by_age}
    return dict(sorted(scopes.items()))

"""Returns an expired space to the update that it has left, if it is restored while that update is still open.

The bulk snapshots of an update continue to cover such a space, so the update must be able to roll it back. An update
that only lists its spaces has no bulk snapshot, and has forgotten the space.
"""

from typing import NamedTuple

from msgspec import UNSET
from msgspec.structs import replace

from lastgood_server.node.log.results import UpdateInfo, UpdatePartRecord
from lastgood_server.node.state.registry import Registry
from lastgood_server.node.state.space import SpaceState
from lastgood_server.node.tables.bulk import BulkSnapshot


class LeftUpdate(NamedTuple):
    update: UpdateInfo
    snapshot_id: int  # the snapshot that the update took of the space


def find_left_update(registry: Registry, space: SpaceState) -> LeftUpdate | None:
    """Returns the open update that a deleted space has left by expiring."""
    deadline = registry.deadlines.get(space.uid)
    if deadline is None or not deadline.has_expired or space.gone is None or space.gone.covered_by:
        return None
    for bulk_seq, snapshot_id in space.taken:
        operation = registry.bulk.operations.get(bulk_seq)
        if isinstance(operation, BulkSnapshot) and operation.update in registry.updates.open:
            return LeftUpdate(registry.updates.open[operation.update], snapshot_id)
    return None


def can_rejoin(registry: Registry, space: SpaceState, left: LeftUpdate) -> bool:
    """Returns False if the snapshot has been removed since, or if another update now covers the name."""
    prefix_update = registry.updates.covering(space.name) or left.update
    return left.snapshot_id in space.snapshots and prefix_update.id == left.update.id


def rejoin(registry: Registry, space: SpaceState, left: LeftUpdate) -> None:
    """Puts a space that has just been restored under the update."""
    update, snapshot_id = left
    space.set_covered(space.snapshots[snapshot_id], covered=True)
    if update.spaces is UNSET or not update.covers(space.name):  # No bulk operation covers it by its prefix.
        space.update = update.id
        space.state = "updating"
        part = UpdatePartRecord(space.name, space.uid, snapshot_id)
        registry.updates.extend(replace(update, parts=(*update.parts, part)))

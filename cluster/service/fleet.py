"""A node's view of its fleet: the map, the name of its own cluster, and which updates are over several clusters."""

from __future__ import annotations

from functools import partial
from typing import NamedTuple

import msgspec

from lastgood import requests
from lastgood.answers import Found
from lastgood.api.fleet import FLEET_NAME, is_map
from lastgood.api.operation import FLEET_MAP
from lastgood.connection.endpoints import Endpoints
from lastgood.errors import BadRequest
from lastgood.fleet.ids import UPDATES, place_of, update_in, whole_of
from lastgood.fleet.map import Map, read_map
from lastgood_server.cluster.answer import ProblemError
from lastgood_server.cluster.config import NodeConfig
from lastgood_server.cluster.consensus.address_book import AddressBook
from lastgood_server.cluster.consensus.replica import Replica
from lastgood_server.cluster.service.peers.forward import Forwarder
from lastgood_server.cluster.service.phase import Phase
from lastgood_server.cluster.service.reading.barrier import Barrier
from lastgood_server.cluster.threads import called_back
from lastgood_server.node.log.results import UpdateInfo
from lastgood_server.node.machine import StateMachine


class Place(NamedTuple):
    """A cluster's place in its fleet. `name`: None if this node can't find its cluster in the map."""

    map: Map
    name: str | None


class FleetView:
    """Reads the fleet's keys from this node's own state. Loop thread only."""

    def __init__(
        self,
        barrier: Barrier,
        *,
        addresses: AddressBook,
        config: NodeConfig,
        forwarder: Forwarder,
        machine: StateMachine,
        phase: Phase,
        replica: Replica,
    ) -> None:
        self._addresses, self._config, self._forwarder = addresses, config, forwarder
        self._machine, self._phase, self._replica = machine, phase, replica
        self._barrier = barrier
        self._row: object = None  # of the key FLEET_MAP, from which `_place` was made
        self._place: Place | None = None

    @property
    def place(self) -> Place | None:
        """None if this node has no map."""
        row = self._machine.of_keys.get(FLEET_MAP)
        if row is not self._row:
            try:
                found = None if row is None else read_map(row.value)
            except BadRequest:
                found = Map(0, {}, "")
            self._row, self._place = row, None if found is None else Place(found, None)
        if self._place is not None and self._place.name is None:
            self._place = Place(self._place.map, self._name(self._place.map))
        return self._place

    def _name(self, found: Map) -> str | None:
        if (row := self._machine.of_keys.get(FLEET_NAME)) is not None:
            return next((name for name in found.clusters if name.encode() == row.value), None)
        addresses = self._addresses
        own = Endpoints([peer.http for peer in (addresses.me, *addresses.others) if peer.http])
        names = [name for name, urls in found.clusters.items() if any(map(own.find, urls.split(",")))]
        return names[0] if len(names) == 1 else None

    def is_alone(self) -> bool:
        """Tells whether this cluster surely belongs to no fleet."""
        return self.place is None and self._phase.caught_up

    def is_home(self, space: str) -> bool:
        """Tells whether this cluster surely is the one for a space of that name. Cheap enough for every request."""
        place = self.place
        return self._phase.caught_up if place is None else bool(place.name) and place.map.home(space) == place.name

    def is_misplaced(self, space: str) -> bool:
        """Tells whether a space of that name surely belongs in another cluster."""
        place = self.place
        return place is not None and place.name is not None and place.map.home(space) != place.name

    def has_cluster(self, name: str) -> bool:
        return (place := self.place) is not None and name in place.map.clusters

    @property
    def map_index(self) -> int | None:
        """Log index at which the map was written, so that clients notice a new one."""
        row = self._machine.of_keys.get(FLEET_MAP)
        return None if row is None or self.place is None else row.modify_index

    async def catch_up(self) -> None:
        """Waits until this node has all that was committed before the call. Raises ProblemError."""
        if (refused := await self._barrier.passed("linearizable")) is not None:
            raise ProblemError.of(refused)

    async def learn(self, *, reads: bool) -> None:
        """Makes sure that a node which has just started lacks no map. Raises ProblemError.

        Such a node passes changes on long before it can read, so for them it asks the leader.
        """
        leader = self._replica.leader
        if reads or leader == self._config.id:
            await self.catch_up()
        elif leader is not None:  # without one, no change is taken
            asked = requests.ListKeys(key=FLEET_MAP)
            answer = await called_back(partial(self._forwarder.call, leader, "listKeys", asked))
            if answer.status != 200:
                raise ProblemError("no_leader", f"this node has just started, and leader {leader} did not respond")
            if any(is_map(one.value) for one in msgspec.convert(answer.body, Found).entries) and self.place is None:
                raise ProblemError("installing", "this node does not have the fleet map yet; try another node")

    # ------------------------------------------------------------ updates

    def shown_update(self, found: Map, name: str, own: int) -> int:
        """Returns the fleet-wide id of an update of this cluster."""
        return update_in(found, name, own, _keys(self._machine.of_updates.find(own)))

    def own_update(self, found: Map, name: str, update: int) -> int:
        """Returns the id that this cluster has for an update, or for its part of it. Raises ProblemError not_found."""
        cluster, own = place_of(found, update)
        if cluster == name or update <= found.copied:
            return own
        if cluster == found.first:
            if (part := self.part_of(update)) is not None:
                return part
            if update in self._machine.of_updates.open:  # events have the cluster's own ids
                return update
        raise ProblemError("not_found", f"cluster {name} has no part of update {update}, or it ended long ago")

    def part_of(self, update: int) -> int | None:
        """Returns the id of this cluster's part of an update of the first cluster, None if it knows none."""
        return next((one.id for one in self._machine.of_updates.known() if whole_of(_keys(one)) == update), None)

    def may_have_parts(self, own: int) -> bool:
        """Tells whether other clusters may have, or have had, parts of an update of this one."""
        return _keys(self._machine.of_updates.find(own)) is not None

    def ends_with_others(self, own: int) -> bool:
        """Tells whether an update of this cluster must end together with those of other clusters."""
        marked = (_keys(self._machine.of_updates.find(own)) or "").startswith(UPDATES)
        return marked or self._machine.of_keys.get(f"{UPDATES}{own}") is not None  # a release has the keys of its route


def _keys(info: UpdateInfo | None) -> str | None:
    return None if info is None or info.keys is msgspec.UNSET else info.keys.prefix

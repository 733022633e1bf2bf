"""Tracks the membership of a simulated cluster, and decides which nodes it can afford to lose.

An *incarnation* identifies a data directory, so a member whose disk is replaced gets a new one.
"""

from collections.abc import Set
from typing import TYPE_CHECKING

from lastgood_server.node.log.members import Configuration

if TYPE_CHECKING:
    from lastgood_server.chaos.sim.cluster.checker import Checker
    from lastgood_server.chaos.sim.cluster.node import SimNode


class Roster:
    """Records the configurations of one run, so that faults and the operator always leave a healthy quorum."""

    def __init__(self, checker: Checker) -> None:
        self._checker = checker
        self.committed = Configuration(0, ())  # the newest configuration that any node has applied
        self.appended: dict[tuple[int, int], Configuration] = {}  # the configurations in any log, by (index, term)
        self.last_index = 0  # the highest index that any log has reached
        self.lost_at: dict[str, int] = {}  # incarnation of a member's lost disk -> `last_index` at that time
        self.leaving: set[str] = set()  # the members whose removal the operator has requested

    @property
    def _nodes(self) -> dict[str, SimNode]:
        return {} if self._checker.world is None else self._checker.world.nodes

    @property
    def possible_configurations(self) -> list[Configuration]:
        """The committed configuration, and the later ones, which may still be committed."""
        later_configurations = [
            configuration for configuration in self.appended.values() if configuration.number > self.committed.number
        ]
        return [self.committed, *later_configurations]

    @property
    def damaged(self) -> set[str]:
        """The names of the nodes whose disks are lost, corrupt or failing."""
        return self._checker.lost | self._checker.rotten | self._checker.excused

    @property
    def intact_voters(self) -> set[str]:
        return set(self.committed.voters - self.damaged)

    def serving(self) -> list[SimNode]:
        """Returns the nodes that must serve once all faults have ended: the members that still have their disks."""
        members = self.committed.incarnations or self._nodes
        return [node for name, node in self._nodes.items() if name in members and name not in self._checker.lost]

    # ---------------------------------------------------------------- fault tolerance
    def may_lose(self, *names: str) -> bool:
        """Returns whether a healthy quorum remains if these nodes fail."""
        return self._keeps_quorum({*names}, self.leaving)

    def may_remove(self, name: str) -> bool:
        """Returns whether a healthy quorum remains if this member is removed."""
        return self._keeps_quorum(set(), self.leaving | {name})

    def _keeps_quorum(self, failing_nodes: Set[str], leaving: Set[str]) -> bool:
        """Assumes the worst outcome of pending changes: every unhealthy node votes, and only healthy ones leave."""
        unhealthy_nodes = (
            self.damaged | failing_nodes | {name for name, node in self._nodes.items() if node.switched_off}
        )
        return all(
            len(configuration.voters - unhealthy_nodes - leaving) > len(unhealthy_nodes)
            for configuration in self.possible_configurations
        )

    # ---------------------------------------------------------------- empty disks
    def wipe(self, node: SimNode) -> None:
        """Gives a node an empty disk. If it is a member, it counts as lost until it is removed."""
        node.lose_disk()
        self._checker.forget(node.name)
        if incarnation := self.committed.incarnations.get(node.name):
            self.lost_at.setdefault(incarnation, self.last_index)
        if any(configuration.find(node.name) for configuration in self.possible_configurations):
            self._checker.lost.add(node.name)

    def forbid_founding(self) -> None:
        """Sets `join` on each node that could otherwise found a second cluster with an empty disk.

        That is possible if none of its configured peers is a voter that has the first cluster's log.
        """
        intact_voters = self.intact_voters
        for node in self._nodes.values():
            if not node.file.join and node.name not in intact_voters and intact_voters.isdisjoint(node.file.peers):
                node.world.trace(f"{node.name} gets `join = true`")
                node.file.join = True
                if node.up:
                    node.crash()
                    node.start()

"""The members of a simulated cluster as its logs name them, and which of them it can do without."""

from __future__ import annotations

from collections.abc import Set
from typing import TYPE_CHECKING

from lastgood_server.node.log.members import Configuration

if TYPE_CHECKING:
    from lastgood_server.chaos.sim.cluster.checker import Checker
    from lastgood_server.chaos.sim.cluster.node import SimNode


class Roster:
    """Configurations of one run, and the rules by which faults and the operator leave a sound majority."""

    def __init__(self, checker: Checker) -> None:
        self._checker = checker
        self.committed = Configuration(0, ())  # the newest one that any node has applied
        self.appended: dict[tuple[int, int], Configuration] = {}  # by index and term, in any log
        self.last_index = 0  # highest that any log has had
        self.lost_at: dict[str, int] = {}  # incarnation of a member's lost disk -> `last_index` at that time
        self.leaving: set[str] = set()  # members whose removal the operator has asked for

    @property
    def _nodes(self) -> dict[str, SimNode]:
        return {} if self._checker.world is None else self._checker.world.nodes

    @property
    def in_play(self) -> list[Configuration]:
        """The committed configuration, and the later ones, which may still be committed."""
        return [self.committed, *(later for later in self.appended.values() if later.number > self.committed.number)]

    @property
    def damaged(self) -> set[str]:
        """Machines whose disks are lost, rot or fail."""
        return self._checker.lost | self._checker.rotten | self._checker.excused

    @property
    def whole_voters(self) -> set[str]:
        return set(self.committed.voters - self.damaged)

    def serving(self) -> list[SimNode]:
        """Machines that have to serve once all faults have ended: the members that have their disks."""
        members = self.committed.incarnations or self._nodes
        return [node for name, node in self._nodes.items() if name in members and name not in self._checker.lost]

    # ---------------------------------------------------------------- what the cluster survives
    def may_lose(self, *names: str) -> bool:
        """True if a majority stays sound and running without these machines."""
        return self._holds({*names}, self.leaving)

    def may_remove(self, name: str) -> bool:
        """True if a majority of the other members is sound and running."""
        return self._holds(set(), self.leaving | {name})

    def _holds(self, more: Set[str], leaving: Set[str]) -> bool:
        """Assumes the worst of the changes under way: unfit machines come to vote, and only fit ones leave."""
        unfit = self.damaged | more | {name for name, node in self._nodes.items() if node.switched_off}
        return all(len(found.voters - unfit - leaving) > len(unfit) for found in self.in_play)

    # ---------------------------------------------------------------- empty disks
    def wipe(self, node: SimNode) -> None:
        """Gives a machine an empty disk. A member is lost until it is removed."""
        node.lose_disk()
        self._checker.forget(node.name)
        if incarnation := self.committed.incarnations.get(node.name):
            self.lost_at.setdefault(incarnation, self.last_index)
        if any(found.find(node.name) for found in self.in_play):
            self._checker.lost.add(node.name)

    def forbid_founding(self) -> None:
        """Sets `join` where nothing else is sure to keep an empty node from founding a second cluster: its file names
        no voter that has the first cluster's log."""
        whole = self.whole_voters
        for node in self._nodes.values():
            if not node.file.join and node.name not in whole and whole.isdisjoint(node.file.peers):
                node.world.trace(f"{node.name} gets `join = true`")
                node.file.join = True
                if node.up:
                    node.crash()
                    node.start()

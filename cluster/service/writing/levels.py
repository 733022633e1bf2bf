"""Refuses requests that need a higher feature level than the cluster's."""

from __future__ import annotations

from lastgood_server.cluster.config import NodeConfig
from lastgood_server.cluster.consensus.replica import Replica
from lastgood_server.cluster.service.conditions import unwrap
from lastgood_server.node.log.levels import BULK_OPERATIONS
from lastgood_server.node.log.results import Refusal
from lastgood_server.node.machine import StateMachine


class LevelCheck:
    """Loop thread only."""

    def __init__(self, *, config: NodeConfig, machine: StateMachine, replica: Replica) -> None:
        self._config, self._machine, self._replica = config, machine, replica

    def need(self, level: int, what: str) -> None:
        """Raises ProblemError while the cluster is below the feature level `level`, because members of older releases
        would not understand the entry."""
        if self._machine.of_cluster.level < level:
            unwrap(self.refusal(level, what))

    def need_many(self) -> None:
        """Raises ProblemError if the cluster's feature level has no rollbacks of many spaces yet."""
        self.need(BULK_OPERATIONS, "a rollback of many spaces")

    def refusal(self, level: int, what: str) -> Refusal:
        """Returns the refusal of something that needs a higher feature level, with the members that lack it."""
        needs = f"{what} needs feature level {level}, and the cluster is at {self._machine.of_cluster.level}"
        members = (peer.id for peer in self._replica.peers())
        if lacking := self._replica.config.levels.lacking(level, self._config.id, members):
            return Refusal("conflict", f"{needs}: {', '.join(lacking)}")
        return Refusal("no_leader", f"{needs}: it will be raised once all members are connected")

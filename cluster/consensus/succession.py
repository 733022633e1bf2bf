"""Detects that `lastgood recover` has turned a member of this cluster into a new cluster, and that both are running.

A member of the old cluster learns of its successor when it dials the recovered node. If the old cluster has accepted no
change since its start, the member accepts none any more and halts: clients use the successor. Otherwise it continues,
because perhaps only the recovered node was cut off, and people have to decide which cluster stays.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from lastgood.answers import OtherCluster
from lastgood_server.cluster.telemetry.logs import get_log
from lastgood_server.node.state.registry import Registry
from lastgood_server.node.tables.lineage import Ancestor

log = get_log("cluster.succession")

# Time before it halts: another member may say that the cluster is in service, and operators can still ask this node.
HALT_S: Final = 5.0
LATELY_S: Final = 15.0  # members dial each other at least every few seconds


class Succeeded(Exception):
    """Raised to end a node whose cluster was recovered as another one."""


class Succession:
    """Knowledge of one node about predecessors and successors of its cluster. Loop thread only."""

    def __init__(
        self,
        registry: Callable[[], Registry],
        serves: Callable[[], bool],
        now: Callable[[], float],
        halt: Callable[[Succeeded], None],
    ) -> None:
        """`serves`: tells whether a change was accepted since the start. `halt` must end the process."""
        self._registry, self._serves, self._now, self._halt = registry, serves, now, halt
        # (cluster, whether it is a successor) -> node -> when last heard.
        self._heard: dict[tuple[str, bool], dict[str, float]] = {}
        self._vouched = False
        self._halts_at = 0.0
        self.halts_for: str | None = None  # the successor; no change is accepted once this is set

    @property
    def goes_on(self) -> bool:
        """True if this node stays in service beside a successor. It tells the other members so."""
        return self._vouched or self._serves()

    def vouched(self) -> None:
        """Cancels a halt: another member has said that this cluster is in service."""
        self._vouched, self.halts_for = True, None

    def replaced(self, incarnation: str) -> Ancestor | None:
        """The cluster that this one has replaced, if a member of it with this data folder calls; else None."""
        registry = self._registry()
        members = registry.configuration.incarnations if registry.configuration is not None else {}
        return registry.lineage.replaced(incarnation, members.values())

    def heard(self, cluster_id: str, node_id: str, *, successor: bool) -> None:
        """Takes note of a member of a related cluster. If that is a successor, and this cluster is not in service,
        plans the halt."""
        nodes = self._heard.setdefault((cluster_id, successor), {})
        if node_id not in nodes:
            log.error("cluster.other", cluster_id=cluster_id, member=node_id, successor=successor, goes_on=self.goes_on)
        nodes[node_id] = self._now()
        if successor and self.halts_for is None and not self.goes_on:
            self.halts_for, self._halts_at = cluster_id, self._now() + HALT_S

    def look(self) -> None:
        """Halts the node when it is time. Called often."""
        if self.halts_for is not None and self._now() >= self._halts_at:
            nodes = ", ".join(self._heard[self.halts_for, True])
            self._halt(
                Succeeded(
                    f"its cluster was recovered as {self.halts_for}, which {nodes} serves: empty the data directory "
                    "and add the node there. docs/recovery.md#two-clusters-run tells how to save what only the "
                    "old nodes have"
                )
            )

    def relatives(self) -> list[OtherCluster]:
        """Related clusters whose members were heard lately."""
        since = self._now() - LATELY_S
        found = [
            OtherCluster(name, successor, sorted(node for node, at in nodes.items() if at >= since))
            for (name, successor), nodes in self._heard.items()
        ]
        return [one for one in found if one.nodes]

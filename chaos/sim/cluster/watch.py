"""Callbacks by which a world reports on its nodes to the checker. They must not change a run."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from lastgood_server.chaos.sim.cluster.node import SimNode
    from lastgood_server.cluster.consensus.seams import Base


class Watch:
    """Hears nothing. Every method is called synchronously, at the moment that it names."""

    def opened(self, node: SimNode) -> None:
        """Storage is open and recovered, the machine stands at its checkpoint; nothing was applied or replayed yet."""

    def started(self, node: SimNode) -> None:
        """The node takes part: consensus runs and requests are answered."""

    def applied(self, node: SimNode, index: int) -> None:
        """All up to `index` is applied here; called in the loop's tick in which that happened."""

    def durable(self, node: SimNode, base: Base) -> None:
        """A checkpoint is committed. Slots that only the previous one used may be reused from now on."""

    def installed(self, node: SimNode, base: Base) -> None:
        """A state that came from a peer has become this node's."""

    def down(self, node: SimNode, why: str) -> None:
        """The node is about to be gone (crash, power, stop): its objects can still be looked at, for the last time."""

    def halted(self, node: SimNode, error: BaseException) -> None:
        """The node ended itself. `down` follows."""

"""Defines the callbacks through which the checker observes simulated nodes. Observing must not change a run."""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from lastgood_server.chaos.sim.cluster.node import SimNode
    from lastgood_server.cluster.consensus.seams import Base


class Watch:
    """The base class of observers, which ignores all events. Each method is called synchronously with its event."""

    def opened(self, node: SimNode) -> None:
        """The node has recovered its storage and loaded its checkpoint, but has not applied any entry yet."""

    def started(self, node: SimNode) -> None:
        """The node has started to take part in consensus and to serve requests."""

    def applied(self, node: SimNode, index: int) -> None:
        """The node has applied all entries up to `index`, in the current iteration of its event loop."""

    def durable(self, node: SimNode, base: Base) -> None:
        """The checkpoint `base` is committed. Heap slots that only the previous one used may be reused from now on."""

    def installed(self, node: SimNode, base: Base) -> None:
        """The node has replaced its state with one from a snapshot transfer."""

    def down(self, node: SimNode, reason: str) -> None:
        """The node is about to crash, lose power or stop. This is the last chance to inspect its objects."""

    def halted(self, node: SimNode, error: BaseException) -> None:
        """The node has halted because of an error. `down` is called next."""

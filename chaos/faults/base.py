"""Definition of a fault: a function that starts it on some nodes, and returns a function that ends it."""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Final, Literal

from lastgood_server.chaos.drill import FaultDrill

Undo = Callable[[], Awaitable[None]]  # ends a fault
StartFault = Callable[[FaultDrill, list[str]], Awaitable[Undo]]
# A "cut" interrupts connections, whereas a "link" fault only makes them slow or lossy.
FaultKind = Literal["cut", "link", "process", "disk", "clock", "load"]
FaultTarget = Literal["leader", "follower", "one", "minority", "all"]

DEFAULT_DURATION_S: Final = (2.0, 4.0)


@dataclass(frozen=True)
class Fault:
    """A fault that a scenario can inject.

    Two faults of the same kind never run concurrently, because ending one would end the other.

    `target` selects the victims: the leader, a follower, one node, up to a minority, or all nodes. For one node or a
    minority, the leader is deliberately included half of the time. `needs` lists the required capabilities (see
    capabilities.py), and `duration_s` is the range of the random duration.
    """

    name: str
    description: str
    kind: FaultKind
    target: FaultTarget
    needs: frozenset[str]
    start: StartFault
    duration_s: tuple[float, float] = DEFAULT_DURATION_S


async def choose_victims(drill: FaultDrill, fault: Fault, *, excluding: list[str], leader: str | None) -> list[str]:
    """Chooses random nodes for this fault. Returns an empty list if no candidate remains."""
    candidates = [node_id for node_id in drill.ids if node_id not in excluding]
    if fault.target == "all":
        return list(drill.ids)
    if fault.target == "follower" and leader in candidates:
        candidates.remove(leader)
    if not candidates:
        return []
    minority_size = max(1, (len(drill.ids) - 1) // 2)
    count = drill.rng.randint(1, minority_size) if fault.target == "minority" else 1
    victims = drill.rng.sample(candidates, min(count, len(candidates)))
    wants_leader = fault.target == "leader" or drill.rng.random() < 0.5
    if wants_leader and leader in candidates and leader not in victims:
        victims[0] = leader
    return victims

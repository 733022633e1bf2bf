"""Definition of a fault: a function that starts it on some nodes, and returns a function that ends it."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Final, Literal

from lastgood_server.chaos.drill import ArenaDrill

Undo = Callable[[], Awaitable[None]]
Start = Callable[[ArenaDrill, list[str]], Awaitable[Undo]]
Kind = Literal["cut", "link", "process", "disk", "clock", "load"]
Who = Literal["leader", "follower", "one", "minority", "all"]

ANY_S: Final = (2.0, 4.0)


@dataclass(frozen=True)
class Fault:
    """A fault. Two of one kind never run at the same time, because ending one would end the other.

    `who`: its victims: the leader, a follower, one node (every second time the leader), up to a minority, or all.
    `hold_s`: its duration.
    """

    name: str
    about: str
    kind: Kind
    who: Who
    needs: frozenset[str]
    start: Start
    hold_s: tuple[float, float] = ANY_S


async def victims_of(arena: ArenaDrill, fault: Fault, *, besides: list[str], leader: str | None) -> list[str]:
    """Draws the nodes for this fault at random; empty if none is left. `leader`: the leader, if known."""
    free = [node_id for node_id in arena.ids if node_id not in besides]
    if fault.who == "all":
        return list(arena.ids)
    if fault.who == "follower" and leader in free:
        free.remove(leader)
    if not free:
        return []
    minority = max(1, (len(arena.ids) - 1) // 2)
    count = arena.rng.randint(1, minority) if fault.who == "minority" else 1
    picked = arena.rng.sample(free, min(count, len(free)))
    wants_leader = fault.who == "leader" or arena.rng.random() < 0.5
    if wants_leader and leader in free and leader not in picked:
        picked[0] = leader
    return picked

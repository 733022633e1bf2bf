"""Declares planted bugs, with the fault mixes and scenario overrides that expose them quickly."""

from collections.abc import Callable
from contextlib import ExitStack
from typing import Any, Final, NamedTuple

from lastgood_server.chaos.sim.cluster.patches import Patches

PatchFunction = Callable[[Patches], None]

# Fault mixes map faults to their relative weights. Each fault is implemented by a method of `Nemesis`. "mend" heals the
# network, and "cut_short" kills a node just before a random disk or network operation.
CRASHES: Final = {
    "power": 2.0, "power_all": 1.0, "power_leader": 1.0, "power_in_checkpoint": 3.0, "kill": 0.5, "cut_short": 1.0,
    "lag": 0.5, "mend": 1.0,
}  # fmt: skip
KILLS: Final = {"kill": 1.0, "power": 1.0, "power_in_checkpoint": 1.0, "stop": 0.5, "slow_disk": 0.3, "pause": 0.3}
# Makes followers lag until they need a snapshot transfer.
LAGGARDS: Final = {"lag": 3.0, "power": 1.0, "kill": 0.5, "bad_page": 1.0, "power_in_install": 3.0, "mend": 1.0}
ELECTION_FAULTS: Final = {"coup": 3.0, "mend": 1.0}  # isolates a new leader and restarts its voters
# Isolates a leader that has unreplicated entries, until it needs a snapshot transfer.
STRANDED_LEADERS: Final = {"strand": 3.0, "kill": 0.3, "reset": 0.5}
INSTALLS: Final = {"ambush": 4.0, "lag": 1.0, "mend": 1.0}  # interrupts snapshot transfers
LOST_DISKS: Final = {"lose_disk": 1.0, "power": 1.0, "power_all": 0.5, "isolate": 1.0, "slow_disk": 0.5, "mend": 2.0}
JOIN_FAULTS: Final = {"mid_join": 1.0, "slow_disk": 1.0}
LEADER_MOVES: Final = {"there_and_back": 1.0, "mend": 0.3}
# "deaf" blocks traffic to the leader. "half_told" takes away the leader and its only up-to-date follower.
LEADER_FAULTS: Final = {
    "isolate_leader": 2.0, "pause_leader": 1.0, "kill_leader": 1.0, "one_way": 1.0, "half_told": 1.0, "deaf": 3.0,
    "mend": 1.0,
}  # fmt: skip


# Overrides for the fields of `Scenario`.
NO_OVERRIDES: Final[dict[str, Any]] = {}
BUSY_CLIENTS: Final = {"client_count": 6, "think_s": 0.005}
LONG_CLIENT_TIMEOUTS: Final = {**BUSY_CLIENTS, "patience_s": (4.0,)}
UPDATES: Final = {"updates": 15.0}  # Clients often open updates.
# Frequent operations on several spaces, which are applied as bulk operations.
WIDE: Final = {"updates": 15.0, "many": 15.0, "update_spaces_max": 1}
DEADLINES: Final = {"deadlines": 20.0}
LOCKS: Final[dict[str, Any]] = {"locks": 30.0, "builds": False}
BUILDS: Final = {"builds": True}  # a rolling upgrade
MEMBER_CHANGES: Final = {"operator": 1.0}
# A short journal, which is compacted so often that an offline node soon needs a snapshot transfer.
SHORT: Final[dict[str, Any]] = {
    **BUSY_CLIENTS,
    "journal_bytes_max": 32 * 1024,
    "segment_bytes": 8192,
    "checkpoint_bytes": 2048,
}


class Plant(NamedTuple):
    """A deliberately injected bug, and the conditions under which the simulation looks for it."""

    description: str
    layer: str  # the group of the plant; "fleet", "history" and "archive" also select that kind of run
    apply: PatchFunction
    aim: dict[str, float] | None = None  # replaces the usual fault mix, if that is slow to expose the bug
    nodes: int = 3
    sizes: dict[str, Any] = NO_OVERRIDES  # overrides fields of the `Scenario`

    def plant(self, stack: ExitStack) -> None:
        """Injects the bug until `stack` is closed."""
        patches = stack.enter_context(Patches())
        self.apply(patches)


DECLARED_PLANTS: Final[dict[str, Plant]] = {}


def planted(
    layer: str, aim: dict[str, float] | None = None, **options: Any
) -> Callable[[PatchFunction], PatchFunction]:
    """Registers a function as a plant, under its name with hyphens.

    The first line of its docstring describes the bug. `aim` is the fault mix, and `options` are fields of `Plant`.
    """

    def declare(apply: PatchFunction) -> PatchFunction:
        description = (apply.__doc__ or "").partition("\n")[0]
        DECLARED_PLANTS[apply.__name__.replace("_", "-")] = Plant(description, layer, apply, aim, **options)
        return apply

    return declare

"""Declares planted bugs, with the mixes of faults and the sizes at which they show soon."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from typing import Any, Final, NamedTuple

from lastgood_server.chaos.sim.cluster.patches import Patches

Apply = Callable[[Patches], None]

CRASHES: Final = {
    "power": 2.0, "power_all": 1.0, "power_leader": 1.0, "power_in_checkpoint": 3.0, "kill": 0.5, "cut_short": 1.0,
    "lag": 0.5, "mend": 1.0,
}  # fmt: skip
KILLS: Final = {"kill": 1.0, "power": 1.0, "power_in_checkpoint": 1.0, "stop": 0.5, "slow_disk": 0.3, "pause": 0.3}
LAGGARDS: Final = {"lag": 3.0, "power": 1.0, "kill": 0.5, "bad_page": 1.0, "power_in_install": 3.0, "mend": 1.0}
COUPS: Final = {"coup": 3.0, "mend": 1.0}
STRANDED: Final = {"strand": 3.0, "kill": 0.3, "reset": 0.5}
INSTALLS: Final = {"ambush": 4.0, "lag": 1.0, "mend": 1.0}
LOST: Final = {"lose_disk": 1.0, "power": 1.0, "power_all": 0.5, "isolate": 1.0, "slow_disk": 0.5, "mend": 2.0}
JOINS: Final = {"mid_join": 1.0, "slow_disk": 1.0}
DEPOSED: Final = {"there_and_back": 1.0, "mend": 0.3}
LEADERS: Final = {
    "isolate_leader": 2.0, "pause_leader": 1.0, "kill_leader": 1.0, "one_way": 1.0, "half_told": 1.0, "deaf": 3.0,
    "mend": 1.0,
}  # fmt: skip


NO_SIZES: Final[dict[str, Any]] = {}
BUSY: Final = {"client_count": 6, "think_s": 0.005}
PATIENT: Final = {**BUSY, "patience_s": (4.0,)}
UPDATES: Final = {"updates": 15.0}
WIDE: Final = {"updates": 15.0, "many": 15.0, "update_spaces_max": 1}
BUILDS: Final = {"builds": True}
CHANGING: Final = {"operator": 1.0}
SHORT: Final[dict[str, Any]] = {**BUSY, "journal_bytes_max": 32 * 1024, "segment_bytes": 8192, "checkpoint_bytes": 2048}


class Plant(NamedTuple):
    """`aim`: faults in place of the usual mix, where the usual one is slow to find it."""

    text: str
    layer: str
    apply: Apply
    aim: dict[str, float] | None = None
    nodes: int = 3
    sizes: dict[str, Any] = NO_SIZES  # fields of the scenario

    def plant(self, stack: ExitStack) -> None:
        """From now on, until the stack is left."""
        patches = stack.enter_context(Patches())
        self.apply(patches)


DECLARED: Final[dict[str, Plant]] = {}


def planted(layer: str, aim: dict[str, float] | None = None, **more: Any) -> Callable[[Apply], Apply]:
    """Declares a function as a plant of its name. The first line of its docstring says what goes wrong."""

    def declare(apply: Apply) -> Apply:
        text = (apply.__doc__ or "").partition("\n")[0]
        DECLARED[apply.__name__.replace("_", "-")] = Plant(text, layer, apply, aim, **more)
        return apply

    return declare

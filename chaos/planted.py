"""One node with a planted bug, so that the judges of real clusters can show that they find it. The product has none.

python -m lastgood_server.chaos.planted NAME --config FILE
"""

from __future__ import annotations

import runpy
import sys
from typing import Any, Final

from lastgood_server.chaos.sim.cluster import plants
from lastgood_server.chaos.sim.cluster.patches import Patches
from lastgood_server.node.log.commands import Tx, decode_command, encode_command
from lastgood_server.node.machine import StateMachine

DIFFERS: Final = "differs-"  # transactions of such an id are those that `state-differs` writes wrongly


def state_differs(patches: Patches) -> None:
    """This node writes other bytes than the log says, where a transaction asks for it by its id."""
    apply = StateMachine.apply

    def differ(self: StateMachine, index: int, term: int, raw: bytes | memoryview) -> Any:
        return apply(self, index, term, _with_other_bytes(raw))

    patches.set(StateMachine, "apply", differ)


def _with_other_bytes(raw: bytes | memoryview) -> bytes | memoryview:
    command = decode_command(raw)
    for operation in command.operations:
        if isinstance(operation, Tx) and (operation.tx_id or "").startswith(DIFFERS):
            operation.writes = [(offset, memoryview(bytes(len(block)))) for offset, block in operation.writes]
    return encode_command(command.operations, stamp_ms=command.stamp_ms, wall_ms=command.wall_ms)


PLANTS: Final = {name: plant.apply for name, plant in plants.PLANTS.items()} | {"state-differs": state_differs}


if __name__ == "__main__":
    PLANTS[sys.argv.pop(1)](Patches())
    runpy.run_module("lastgood_server.cluster.node_main", run_name="__main__", alter_sys=True)

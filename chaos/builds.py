"""Runs a test node that supports a future feature level, and applies some entries differently from that level on.

    python -m lastgood_server.chaos.builds --level 2 --config FILE

Once the cluster has reached that level, a transaction whose ID starts with `canary-` stores its bytes reversed.
"""

import argparse
import sys
from collections.abc import Sequence
from dataclasses import replace
from typing import Any, Final

from lastgood_server.chaos.sim.cluster.patches import Patches
from lastgood_server.cluster import runtime
from lastgood_server.cluster.node_main import main as run_node
from lastgood_server.cluster.system import real_system
from lastgood_server.node.log import levels
from lastgood_server.node.log.commands import Tx, decode_command, encode_command
from lastgood_server.node.log.levels import Build
from lastgood_server.node.machine import StateMachine

CANARY: Final = "canary-"


def release_of(level: int) -> str:
    """Returns the release name that the test build of that level reports."""
    return f"{level}.0-test"


def patch_build(level: int, patches: Patches) -> None:
    """Patches this process so that its nodes support the feature level `level`."""
    apply = StateMachine.apply

    def apply_with_canaries(self: StateMachine, index: int, term: int, raw: bytes | memoryview) -> Any:
        return apply(self, index, term, reversed_canaries(raw) if self.registry.level >= level else raw)

    patches.set(StateMachine, "apply", apply_with_canaries)
    build = Build(level, release_of(level))
    patches.set(levels, "THIS_BUILD", build)
    patches.set(runtime, "real_system", lambda: replace(real_system(), build=build))


def reversed_canaries(raw: bytes | memoryview) -> bytes | memoryview:
    """Returns the encoded command with the bytes of its canary transactions reversed."""
    if CANARY.encode() not in bytes(raw):
        return raw
    command = decode_command(raw)
    for operation in command.operations:
        if isinstance(operation, Tx) and (operation.tx_id or "").startswith(CANARY):
            operation.writes = [(offset, memoryview(bytes(block)[::-1])) for offset, block in operation.writes]
    return encode_command(
        command.operations, stamp_ms=command.stamp_ms, wall_ms=command.wall_ms, is_disk_full=command.is_disk_full
    )


def main(arguments: Sequence[str] | None = None) -> int:
    """Runs the node until it stops, and returns its exit status."""
    parser = argparse.ArgumentParser(prog="python -m lastgood_server.chaos.builds", description=__doc__)
    parser.add_argument("--level", type=int, required=True)
    options, node_arguments = parser.parse_known_args(arguments)
    with Patches() as patches:
        patch_build(options.level, patches)
        return run_node(node_arguments)


if __name__ == "__main__":
    sys.exit(main())

"""Simulates a power cut after which one node boots from an older copy of its disk.

Either all acknowledged writes must survive, or a node must report that the others lack them. The loss cannot always be
prevented: the two nodes that boot first form a quorum, and neither has the last writes. Only the third node's journal
shows that they were committed.
"""

import random
from itertools import cycle
from typing import Any

from lastgood_server.chaos.sim.cluster.node import SimNode
from lastgood_server.chaos.sim.cluster.scenario import Scenario
from lastgood_server.chaos.sim.cluster.world import World

SPACE = "s"
RESPONSE_TIMEOUT_S = 10.0
BOOT_S = 10.0
WRITES_TO_COMPACT_LOG = 60
WRITE_SURVIVED = "the write is there"
LOSS_REPORTED = "a node says that writes are lost"


def run_older_copy(seed: int) -> str:
    """Runs one seed. Returns `WRITE_SURVIVED`, `LOSS_REPORTED`, or a description of the violation."""
    rng = random.Random(f"older/{seed}")
    with World(Scenario(), seed) as world:
        world.start()
        while getattr(request_and_wait(world, world.nodes["n1"], "putSpace", space=SPACE), "status", 0) != 201:
            world.run(0.1)
        _write(world, world.names, b"\0")
        restored_node, lagging_node, intact_node = (world.nodes[name] for name in rng.sample(world.names, 3))
        _stop(world, restored_node)
        old_disk = restored_node.disk.copy()
        restored_node.start()
        for _ in range(rng.randint(1, 5)):
            _write(world, world.names, b"\1")
        _stop(world, lagging_node)
        # At least two writes are needed, because the commit of the last one is not yet recorded on any disk.
        last_value = 1 + rng.randint(2, 8)
        for value in range(2, last_value + 1):
            _write(world, [intact_node.name, restored_node.name], bytes([value]))
        world.run(rng.choice([0.0, 0.01, 0.5]))
        intact_node.crash(power=True)
        restored_node.lose_disk(old_disk)
        for node in (restored_node, lagging_node):
            world.after(BOOT_S + rng.random(), node.start)
        # Sometimes the intact node returns only after the others have compacted the indexes of the lost entries.
        if rng.random() < 0.3:
            world.run(BOOT_S + 2.0)
            for page in range(1, WRITES_TO_COMPACT_LOG + 1):
                _write(world, [restored_node.name, lagging_node.name], bytes([page]) * 1500, offset=4096 * page)
            world.run(2.0)
            if rng.random() < 0.5:
                _stop(world, lagging_node)
                lagging_node.start()
            intact_node.start()
        else:
            world.after(BOOT_S + rng.choice([0.1, 1.0, 4.0]), intact_node.start)
        world.run(BOOT_S + 10.0)
        if world.violations:
            return str(world.violations[0])
        if any(node.replica.lost_disk_reason is not None for node in world.nodes.values()):
            return LOSS_REPORTED
        response = request_and_wait(world, lagging_node, "getData", space=SPACE, offset=0, length=1)
        stored_value = None if response is None or response.status != 200 else bytes(response.body.data)[0]
        if stored_value == last_value:
            return WRITE_SURVIVED
        return f"{last_value} was acknowledged, {stored_value} is there, and nobody says anything"


def _write(world: World, names: list[str], data: bytes, offset: int = 0) -> None:
    """Sends a write to the named nodes in turn, until one acknowledges it."""
    for name in cycle(names):
        response = request_and_wait(world, world.nodes[name], "putData", space=SPACE, offset=offset, data=data)
        if response is not None and response.status == 200:
            return
        world.run(0.1)


def _stop(world: World, node: SimNode) -> None:
    node.stop()
    while node.up:
        world.run(0.1)


def request_and_wait(world: World, node: SimNode, op: str, **args: Any) -> Any:
    """Sends a request and advances the time until the response arrives. Returns None after a disconnect or timeout."""
    responses: list[Any] = []
    node.call(op, args, responses.append)
    stop_s = world.time_s + RESPONSE_TIMEOUT_S
    while not responses and world.time_s < stop_s and not world.violations:
        world.run(0.02)
    return responses[0] if responses else None

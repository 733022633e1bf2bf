"""All nodes lose power, and one boots from an older copy of its disk. Either all acknowledged writes survive, or a node
reports that the others lack them.

The loss can't be prevented: the two nodes that boot first are a majority, and neither has the last writes. Only the
third node's journal shows that they were committed.
"""

from __future__ import annotations

import random
from itertools import cycle
from typing import Any

from lastgood_server.chaos.sim.cluster.node import SimNode
from lastgood_server.chaos.sim.cluster.scenario import Scenario
from lastgood_server.chaos.sim.cluster.world import World

SPACE = "s"
ANSWER_S = 10.0
BOOT_S = 10.0
THERE, TOLD = "the write is there", "a node says that writes are lost"


def run_older_copy(seed: int) -> str:
    """Returns THERE, TOLD, or the violation."""
    rng = random.Random(f"older/{seed}")
    with World(Scenario(), seed) as world:
        world.start()
        while getattr(_ask(world, world.nodes["n1"], "putSpace", space=SPACE), "status", 0) != 201:
            world.run(0.1)
        _write(world, world.names, b"\0")
        set_back, behind, whole = (world.nodes[name] for name in rng.sample(world.names, 3))
        _stop(world, set_back)
        copy = set_back.disk.copy()
        set_back.start()
        for _ in range(rng.randint(1, 5)):
            _write(world, world.names, b"\1")
        _stop(world, behind)
        last = 1 + rng.randint(2, 8)  # no node can know of the very last one: its commit is on no disk yet
        for value in range(2, last + 1):
            _write(world, [whole.name, set_back.name], bytes([value]))
        world.run(rng.choice([0.0, 0.01, 0.5]))
        whole.crash(power=True)
        set_back.lose_disk(copy)
        for node in (set_back, behind):
            world.after(BOOT_S + rng.random(), node.start)
        if rng.random() < 0.3:  # so late that the others' journals begin after what only it has
            world.run(BOOT_S + 2.0)
            for page in range(1, 61):
                _write(world, [set_back.name, behind.name], bytes([page]) * 1500, offset=4096 * page)
            world.run(2.0)
            if rng.random() < 0.5:
                _stop(world, behind)
                behind.start()
            whole.start()
        else:
            world.after(BOOT_S + rng.choice([0.1, 1.0, 4.0]), whole.start)
        world.run(BOOT_S + 10.0)
        if world.violations:
            return str(world.violations[0])
        if any(node.replica.lost_disk is not None for node in world.nodes.values()):
            return TOLD
        found = _ask(world, behind, "getData", space=SPACE, offset=0, length=1)
        kept = None if found is None or found.status != 200 else bytes(found.body.data)[0]
        return THERE if kept == last else f"{last} was acknowledged, {kept} is there, and nobody says anything"


def _write(world: World, names: list[str], data: bytes, offset: int = 0) -> None:
    """Returns when it is acknowledged. Asks one after the other."""
    for name in cycle(names):
        answer = _ask(world, world.nodes[name], "putData", space=SPACE, offset=offset, data=data)
        if answer is not None and answer.status == 200:
            return
        world.run(0.1)


def _stop(world: World, node: SimNode) -> None:
    node.stop()
    while node.up:
        world.run(0.1)


def _ask(world: World, node: SimNode, op: str, **args: Any) -> Any:
    """The answer; None when the connection broke or nothing came."""
    found: list[Any] = []
    node.call(op, args, found.append)
    stop_s = world.time_s + ANSWER_S
    while not found and world.time_s < stop_s and not world.violations:
        world.run(0.02)
    return found[0] if found else None

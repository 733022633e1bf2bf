"""Tests the simulated world's determinism and its detection of failures, and deadlines and authors within it."""

import os
import subprocess
import sys

import pytest

from lastgood_server.chaos.sim.cluster.scenario import Scenario
from lastgood_server.chaos.sim.cluster.watch import Watch
from lastgood_server.chaos.sim.cluster.world import World
from lastgood_server.wal.checks import Corrupt

HASHES = """import sys
from lastgood_server.chaos.sim.cluster.run import run_seed
for seed in sys.argv[1:]:
    print(seed, run_seed(int(seed), 3).trace_hash)
"""


def hashes(*seeds: int) -> dict[str, str]:
    """The fingerprints of these runs, one after the other in a process of their own."""
    command = [sys.executable, "-c", HASHES, *map(str, seeds)]
    run = subprocess.run(command, capture_output=True, text=True, check=True, env=os.environ | {"PYTHONHASHSEED": "0"})
    return dict(line.split() for line in run.stdout.splitlines())


@pytest.mark.slow
def test_run_is_independent_of_earlier_runs_in_process() -> None:
    together, alone = hashes(7, 8), hashes(8)
    assert together["8"] == alone["8"] != together["7"]


class Heard(Watch):
    """Notes the nodes that halt."""

    def __init__(self) -> None:
        self.names: list[str] = []

    def halted(self, node, *about) -> None:
        self.names.append(node.name)


@pytest.fixture
def heard() -> Heard:
    return Heard()


@pytest.fixture
def world(heard: Heard):  # type: ignore[no-untyped-def]
    with World(Scenario(checkpoint_interval_ms=200), 5, heard) as world:
        world.start()
        while world.leader is None or not world.leader.replica.accepting_writes:
            world.run(0.1)
        yield world


def ask(world: World, name: str, op: str, **args: object):  # type: ignore[no-untyped-def]
    """The answer, None when the connection broke."""
    found: list[object] = []
    world.nodes[name].call(op, args, found.append)
    stop_s = world.time_s + 10
    while not found and world.time_s < stop_s and not world.violations:
        world.run(0.05)
    return found[0]


def test_deadline_counts_downtime_once_and_ignores_clock_skew_while_running(heard: Heard) -> None:
    with World(Scenario(), 5, heard) as world:
        ahead_s = dict.fromkeys(world.nodes, 0)
        for name, node in world.nodes.items():
            node.clock.wall_ms = lambda name=name: 1_800_000_000_000 + int((world.time_s + ahead_s[name]) * 1000)

        def still_open() -> list[int]:
            while world.leader is None or not world.leader.replica.accepting_writes:
                world.run(0.05)
            assert (
                ask(world, world.leader.name, "listSpaces").status == 200
            )  # a read waits until it has applied its log
            return list(world.leader.machine.registry.updates.open)

        world.start()
        assert still_open() == []
        opened_s = world.time_s
        for space, deadline_s in (("a", 4), ("b", 14)):
            assert ask(world, world.leader.name, "putSpace", space=space).status == 201
            assert (
                ask(world, world.leader.name, "openUpdate", space=space, label="v2", deadline_s=deadline_s).status
                == 201
            )
        first, *others = world.nodes.values()
        for node in (first, *others):
            node.crash(power=True)
        first.start()  # and waits for a majority
        world.run(5)
        for node in others:
            node.start()
        assert still_open() == [2]

        wrong = next(node for node in world.nodes.values() if not node.leads)
        wrong.crash()
        ahead_s[wrong.name] = 3_600
        wrong.start()
        world.run(1)
        assert ask(world, world.leader.name, "moveLeader", id=wrong.name).status == 200
        world.run(opened_s + 13 - world.time_s)
        assert (world.leader, still_open()) == (wrong, [2])
        world.run(3)
        assert (still_open(), world.violations) == ([], [])


def test_halt_is_a_violation_unless_disk_failed(world: World, heard: Heard) -> None:
    broken = next(node for node in world.nodes.values() if not node.leads)
    broken.break_sync()
    assert ask(world, world.leader.name, "putSpace", space="s").status == 201  # type: ignore[union-attr]
    world.run(1.0)
    assert not broken.up and heard.names == [broken.name] and world.violations == []
    victim = next(node for node in world.nodes.values() if node.up and not node.leads)
    victim.runtime._fatal(Corrupt("a", 0, "this", "that"))
    world.run(0.1)
    assert [invariant for _, invariant, _ in world.violations] == ["10 halt"]


def test_unhandled_exception_is_a_violation(world: World) -> None:
    node = world.nodes["n1"]
    assert node.life is not None and node.life.loop is not None
    node.life.after(0.0, node.life.loop.call_soon, lambda: 1 // 0)
    world.run(0.1)
    assert [invariant for _, invariant, _ in world.violations] == ["unhandled"]


def test_every_node_reports_author_of_change(world: World) -> None:
    """Whichever node was asked for it; here the program is the operation, and the address the node."""
    follower = next(name for name, node in world.nodes.items() if not node.leads)
    ask(world, follower, "putSpace", space="s")
    for name in (follower, world.leader.name):
        assert ask(world, name, "putData", space="s", offset=0, data=b"x").status == 200
    steps = [{"verb": "set", "key": "k", "value": b"v"}]
    assert ask(world, follower, "postKeys", steps=steps).status == 200
    for name in world.names:
        rows = ask(world, name, "listVersions", space="s").body
        assert [(row["program"], row["address"]) for row in rows] == [
            ("putData", world.leader.name),
            ("putData", follower),
        ]
        (change,) = ask(world, name, "listKeyChanges", prefix="k").body
        assert (change["by"], change["program"], change["address"]) == (None, "postKeys", follower)
    assert world.violations == []

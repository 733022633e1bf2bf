"""Requests that are planned outside apply reach a leader that has not applied the last acknowledged changes yet."""

from dataclasses import replace

import pytest

from lastgood_server.chaos.sim.cluster.clock import NodeClock
from lastgood_server.chaos.sim.cluster.scenario import Scenario
from lastgood_server.chaos.sim.cluster.watch import Watch
from lastgood_server.chaos.sim.cluster.world import World
from lastgood_server.cluster.answer import rfc3339
from lastgood_server.cluster.service.reading.etags import live_etag


class SlowReplay(Watch):
    """Makes a node that starts again need longer for its journal than for its election."""

    def applied(self, node, index: int) -> None:
        if node.starts > 1:
            node.replica.core.settings = replace(node.replica.core.settings, apply_entries_max=1)
            node.life.loop.stall(0.02)


def until(world: World, is_so) -> None:
    stop_s = world.time_s + 20
    while not is_so():
        assert world.time_s < stop_s and not world.violations
        world.run(0.0005)


def ask(world: World, *requests: tuple[str, dict]) -> list:
    """Sends all at once, as soon as a node takes writes."""
    until(world, lambda: world.leader is not None and world.leader.replica.accepting_writes)
    answers: dict[int, object] = {}
    for number, (op, args) in enumerate(requests):
        world.leader.call(op, args, lambda answer, number=number: answers.__setitem__(number, answer))
    until(world, lambda: len(answers) == len(requests))
    return [answers[number] for number in range(len(requests))]


def write(space: str, content: bytes) -> tuple[str, dict]:
    return "putData", {"space": space, "offset": 0, "data": content}


@pytest.mark.parametrize("node_count", [pytest.param(1, id="starting node"), pytest.param(3, id="new leader")])
def test_requests_are_not_planned_against_stale_state(node_count: int) -> None:
    scenario = Scenario(
        node_count=node_count, sync_s=(0.02,), clock_drift=0, checkpoint_interval_ms=600_000, checkpoint_bytes=1 << 30,
        journal_bytes_max=4 << 20, segment_bytes=1 << 20,
    )  # fmt: skip
    with World(scenario, 1, SlowReplay()) as world:
        for node in world.nodes.values():
            node.clock = NodeClock(world.timeline, origin_s=0, rate=1)
        world.start()
        ask(world, *(("putSpace", {"space": name}) for name in ("room-1", "hall-1", "one", "tagged")))
        ask(world, write("one", b"old"), write("hall-1", b"old"))
        for _ in range(320 if node_count == 1 else 0):  # more entries than one tick applies
            ask(world, write("hall-1", b"old"))
        *_, tagged = ask(
            world,
            ("putSpace", {"space": "room-2"}),
            ("putSpace", {"space": "late"}),
            ("createSnapshots", {"prefix": "hall-", "label": "noon"}),
            ("createSnapshot", {"space": "one", "label": "noon"}),
            ("postKeys", {"steps": [{"verb": "set", "key": "k", "value": b"v"}]}),
            write("one", b"new"),
            write("tagged", b"new"),
        )
        old = world.leader
        uid, now = old.machine.space("tagged").uid, rfc3339(old.clock.wall_ms() + 100)
        old.crash()
        world.after(0.2, old.start)
        until(world, lambda: world.leader is not None and world.leader.replica.accepting_writes)
        assert "room-2" not in world.leader.machine.registry.by_name, "it lags"
        tags = ", ".join(live_etag(uid, tagged.about.epoch, lvc) for lvc in (7, 1))
        answers = ask(
            world,
            ("putData", {**write("tagged", b"end")[1], "if_match": tags}),
            ("postRollbacks", {"prefix": "room-", "at": now, "dry_run": True}),
            ("postRollbacks", {"prefix": "room-", "at": now}),
            ("postRollbacks", {"prefix": "hall-", "at": f"noon={now}"}),
            ("postRollback", {"space": "one", "at": f"noon={now}", "dry_run": True}),
            ("postRollback", {"space": "one", "at": f"noon={now}"}),
            ("postKeysRollback", {"prefix": "k", "at": now}),
            ("putSpace", {"space": "copy", "from": {"space": "late", "snapshot": "lvc:0"}}),
        )
        assert [answer.status for answer in answers] == [200] * 7 + [201], [answer.body for answer in answers]
        _, seen, rooms, halls, _, one, keys, _ = (answer.body for answer in answers)
        assert (seen["made"], rooms["made"], halls["to"], one["to_lvc"], keys["keys"]) == (0, 0, "@noon", 1, 0)

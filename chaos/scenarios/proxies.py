"""Faults that need no rights: processes are killed and stopped, and links are proxies that cut, reset and slow down."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from lastgood_server.chaos.drill import ArenaDrill
from lastgood_server.chaos.faults import FAULTS, Fault
from lastgood_server.chaos.faults.base import Who
from lastgood_server.chaos.game_day.day import ROUND_S, game_day
from lastgood_server.chaos.scenarios.base import PADDED, SMALL, Scenario
from lastgood_server.chaos.scenarios.machines import again_and_again
from lastgood_server.chaos.scenarios.nemesis import draw, start

CUT_S: Final = (1.5, 3.0)  # longer than an election takes
DOWN_S: Final = (0.3, 1.5)
CALM_S: Final = (0.0, 1.2)
MIXED: Final = ("kill", "stop", "isolate-minority", "one-way-in", "one-way-out", "resets", "slow-link")


def _scenario(name: str, about: str, *faults: Fault, gap_s_max: float | None = 10.0) -> Scenario:
    return Scenario(name, about, again_and_again(*faults), SMALL, PADDED, gap_s_max=gap_s_max)


def _fault(name: str, who: Who | None = None, hold_s: tuple[float, float] = CUT_S) -> Fault:
    fault = FAULTS[name]
    return replace(fault, who=who or fault.who, hold_s=hold_s)


async def mixed(arena: ArenaDrill) -> None:
    """One or two faults at a time; the next ones may come before all has recovered."""
    while arena.wants_a_fault():
        faults = draw(arena, [FAULTS[name] for name in MIXED])
        undo, told = await start(arena, faults, await arena.leader())
        arena.say(told)
        await arena.pause_between(*CUT_S)
        for act in reversed(undo):
            await act()
        arena.say("undone")
        await arena.pause_between(*CALM_S)


async def calm(arena: ArenaDrill) -> None:
    """Injects no fault. It finds the bugs that every other scenario would blame on its faults."""
    while arena.time_left() > 0:
        await arena.pause_between(1.0, 1.0)


SCENARIOS = (
    _scenario("partition-leader", "isolates the leader", _fault("isolate-leader")),
    _scenario("partition-follower", "isolates a follower", _fault("isolate-minority", "follower")),
    _scenario("one-way", "cuts one direction only", _fault("one-way-in"), _fault("one-way-out")),
    _scenario("flapping", "cuts and heals every 200 ms; resets", _fault("flap"), _fault("resets"), gap_s_max=15.0),
    _scenario("kill-leader", "kills and restarts the leader", _fault("kill", "leader", DOWN_S)),
    _scenario("pause-leader", "SIGSTOP to the leader, longer than an election", _fault("stop", "leader")),
    _scenario("kill-storm", "SIGKILL at random points in startup", _fault("kill-storm", None, DOWN_S), gap_s_max=None),
    _scenario("kill-all", "SIGKILL to all nodes at once", _fault("kill-all", None, DOWN_S), gap_s_max=None),
    Scenario("calm", "injects no faults, as a baseline", calm, SMALL, PADDED, gap_s_max=5.0, hurts=False),
    Scenario("mixed", "kills, pauses, cuts and slow links at random", mixed, SMALL, PADDED, gap_s_max=20.0),
    Scenario(
        "game-day",
        "a game service during partitions, kills, replacements, backups and bad deploys",
        game_day,
        # The journal and the undo log cover only seconds of the traffic, so that transfers and the archive are needed.
        {**SMALL, "journal_bytes_max": 2 << 20, "undo_bytes_total": 4 << 20},
        seconds=ROUND_S,
        own_clients=True,
    ),
)

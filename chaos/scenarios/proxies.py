"""Scenarios that need no privileges, because they only signal processes and control TCP proxies."""

from dataclasses import replace
from functools import partial
from typing import Final

from lastgood_server.chaos.drill import FaultDrill
from lastgood_server.chaos.faults import FAULTS, Fault
from lastgood_server.chaos.faults.base import FaultTarget
from lastgood_server.chaos.game_day.day import ROUND_S, game_day
from lastgood_server.chaos.game_day.plans import COMPLETE_PLAN, HISTORY_PLAN
from lastgood_server.chaos.scenarios.base import PADDED_WORKLOAD, SMALL_SETTINGS, Scenario
from lastgood_server.chaos.scenarios.machines import repeat_faults
from lastgood_server.chaos.scenarios.nemesis import choose_faults, start_faults

CUT_RANGE_S: Final = (1.5, 3.0)  # longer than an election takes
DOWNTIME_RANGE_S: Final = (0.3, 1.5)
PAUSE_RANGE_S: Final = (0.0, 1.2)
MIXED_FAULTS: Final = ("kill", "stop", "isolate-minority", "one-way-in", "one-way-out", "resets", "slow-link")
# The journal and the undo log cover only seconds of the traffic, so that transfers and the archive are needed.
GAME_DAY_SETTINGS: Final = {**SMALL_SETTINGS, "journal_bytes_max": 4 << 20, "undo_bytes_total": 4 << 20}


def _scenario(name: str, description: str, *faults: Fault, gap_s_max: float | None = 10.0) -> Scenario:
    return Scenario(name, description, repeat_faults(*faults), SMALL_SETTINGS, PADDED_WORKLOAD, gap_s_max=gap_s_max)


def _variant(name: str, target: FaultTarget | None = None, duration_s: tuple[float, float] = CUT_RANGE_S) -> Fault:
    """Returns the named fault with another duration, and optionally another target."""
    fault = FAULTS[name]
    return replace(fault, target=target or fault.target, duration_s=duration_s)


async def run_mixed(drill: FaultDrill) -> None:
    """Injects one or two faults at a time, without waiting for a full recovery in between."""
    while drill.should_inject_fault():
        faults = choose_faults(drill, [FAULTS[name] for name in MIXED_FAULTS])
        undo_functions, description = await start_faults(drill, faults, await drill.leader())
        drill.say(description)
        await drill.pause_between(*CUT_RANGE_S)
        for undo in reversed(undo_functions):
            await undo()
        drill.say("undone")
        await drill.pause_between(*PAUSE_RANGE_S)


async def run_without_faults(drill: FaultDrill) -> None:
    """Injects no fault. It finds the bugs that every other scenario would blame on its faults."""
    while drill.time_left() > 0:
        await drill.pause_between(1.0, 1.0)


SCENARIOS = (
    _scenario("partition-leader", "isolates the leader", _variant("isolate-leader")),
    _scenario("partition-follower", "isolates a follower", _variant("isolate-minority", "follower")),
    _scenario("one-way", "cuts one direction only", _variant("one-way-in"), _variant("one-way-out")),
    _scenario("flapping", "cuts and heals every 200 ms; resets", _variant("flap"), _variant("resets"), gap_s_max=15.0),
    _scenario("kill-leader", "kills and restarts the leader", _variant("kill", "leader", DOWNTIME_RANGE_S)),
    _scenario("pause-leader", "SIGSTOP to the leader, longer than an election", _variant("stop", "leader")),
    _scenario(
        "kill-storm",
        "SIGKILL at random points in startup",
        _variant("kill-storm", None, DOWNTIME_RANGE_S),
        gap_s_max=None,
    ),
    _scenario("kill-all", "SIGKILL to all nodes at once", _variant("kill-all", None, DOWNTIME_RANGE_S), gap_s_max=None),
    Scenario(
        "calm",
        "injects no faults, as a baseline",
        run_without_faults,
        SMALL_SETTINGS,
        PADDED_WORKLOAD,
        gap_s_max=5.0,
        injects_faults=False,
    ),
    Scenario(
        "mixed",
        "kills, pauses, cuts and slow links at random",
        run_mixed,
        SMALL_SETTINGS,
        PADDED_WORKLOAD,
        gap_s_max=20.0,
    ),
    Scenario(
        "game-day",
        "a game service during partitions, kills, replacements, backups and bad deploys",
        partial(game_day, COMPLETE_PLAN),
        GAME_DAY_SETTINGS,
        seconds=ROUND_S,
        own_clients=True,
    ),
    Scenario(
        "game-day-short",
        "a smaller game day with only kills, a full disk and a forced recovery",
        partial(game_day, HISTORY_PLAN),
        GAME_DAY_SETTINGS,
        own_clients=True,
    ),
)

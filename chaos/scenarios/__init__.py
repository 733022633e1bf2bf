"""Fault scenarios, by the name that `lastgood chaos run` takes."""

from typing import Final

from lastgood_server.chaos.scenarios import abandoned_writes, cloud, locks, machines, nemesis, proxies, transfer
from lastgood_server.chaos.scenarios.base import SMALL_SETTINGS, Scenario

__all__ = ["SCENARIOS", "SMALL_SETTINGS", "Scenario"]

SCENARIOS: Final[dict[str, Scenario]] = {
    scenario.name: scenario
    for scenario in (
        *proxies.SCENARIOS,
        locks.SCENARIO,
        *transfer.SCENARIOS,
        *machines.SCENARIOS,
        abandoned_writes.SCENARIO,
        *nemesis.SCENARIOS,
        cloud.SCENARIO,
    )
}

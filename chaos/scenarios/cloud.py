"""The `cloud` scenario: the short game day on machines that are healthy, but slow and far apart."""

from functools import partial
from typing import Final

from lastgood_server.chaos.game_day.day import game_day
from lastgood_server.chaos.game_day.plans import CLOUD_PLAN
from lastgood_server.chaos.machines.cloud import CloudMachines
from lastgood_server.chaos.scenarios.base import Scenario
from lastgood_server.chaos.scenarios.proxies import GAME_DAY_SETTINGS

SCENARIO: Final = Scenario(
    "cloud",
    "the short game day with distance, slow syncs and lookups, and a memory limit",
    partial(game_day, CLOUD_PLAN),
    GAME_DAY_SETTINGS,
    needs=frozenset({"switch", "shim", "memory"}),
    own_clients=True,
    machines_class=CloudMachines,
)

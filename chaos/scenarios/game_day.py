"""The scenario that combines realistic traffic with faults, maintenance and bad deploys."""

from __future__ import annotations

from lastgood_server.chaos.game_day.day import ROUND_S, game_day
from lastgood_server.chaos.scenarios.base import SMALL, Scenario

# The journal and the undo log cover only seconds of the traffic, so that transfers and the archive are needed.
SETTINGS = {**SMALL, "journal_bytes_max": 2 << 20, "undo_bytes_total": 4 << 20}
ABOUT = "a game service during partitions, kills, replacements, backups and bad deploys"

SCENARIOS = (Scenario("game-day", ABOUT, game_day, SETTINGS, seconds=ROUND_S, own_clients=True),)

"""Removes duplicated items from the players who gave them away. Version 1.1 let the giver keep a copy.

lastgood repair copies --prefix room- --since 10:15 --until 10:40 --exact-steps \\
    --step-fields 'players/*/inv' --run 'python duplicated_items.py'
"""

import json
import sys
from typing import Any


def ownerships(state: Any) -> set[tuple[str, str]]:
    """Returns a pair of the owner's name and the item's ID for every item."""
    return {(name, item["id"]) for name, player in state["players"].items() for item in player["inv"]}


for line in sys.stdin:
    case = json.loads(line)
    owned_before = ownerships(case["before"] or {"players": {}})
    duplicates = set()
    for step in case["steps"]:
        owned_after = ownerships(step["state"])
        received_items = {item for _, item in owned_after - owned_before}
        duplicates |= {(name, item) for name, item in owned_before & owned_after if item in received_items}
        owned_before = owned_after
    for name, player in case["now"]["players"].items():
        player["inv"] = [item for item in player["inv"] if (name, item["id"]) not in duplicates]
    print(json.dumps({"space": case["space"], "now": case["now"]}), flush=True)

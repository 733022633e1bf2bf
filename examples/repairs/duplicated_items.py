"""Version 1.1 let a player keep an item that she gave away. Removes the giver's copy, if she still has it.

lastgood repair copies --prefix room- --since 10:15 --until 10:40 --exact-steps --run 'python duplicated_items.py'
"""

import json
import sys
from typing import Any


def owned(state: Any) -> set[tuple[str, str]]:
    return {(name, item["id"]) for name, player in state["players"].items() for item in player["inv"]}


for line in sys.stdin:
    case = json.loads(line)
    old, copies = owned(case["before"] or {"players": {}}), set()
    for step in case["steps"]:
        new = owned(step["state"])
        given = {item for _, item in new - old}
        copies |= {(name, item) for name, item in old & new if item in given}
        old = new
    for name, player in case["now"]["players"].items():
        player["inv"] = [item for item in player["inv"] if (name, item["id"]) not in copies]
    print(json.dumps({"space": case["space"], "now": case["now"]}), flush=True)

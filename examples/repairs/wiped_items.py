"""Restores the inventories that a cleanup job emptied. Items that players consumed are not restored.

lastgood repair wiped --prefix room- --since 10:15 --until 10:40 --exact-steps \\
    --step-fields 'players/*/inv' --run 'python wiped_items.py'
"""

import json
import sys

for line in sys.stdin:
    case = json.loads(line)
    previous_state = case["before"] or {"players": {}}
    for step in case["steps"]:
        if "cleanup" in (step["program"] or ""):
            for name, player in previous_state["players"].items():
                case["now"]["players"][name]["inv"] += player["inv"]
        previous_state = step["state"]
    print(json.dumps({"space": case["space"], "now": case["now"]}), flush=True)

"""A clean-up job emptied inventories. Gives back what it removed; what players used up stays gone.

lastgood repair wiped --prefix room- --since 10:15 --until 10:40 --exact-steps --run 'python wiped_items.py'
"""

import json
import sys

for line in sys.stdin:
    case = json.loads(line)
    old = case["before"] or {"players": {}}
    for step in case["steps"]:
        if "cleanup" in (step["program"] or ""):
            for name, player in old["players"].items():
                case["now"]["players"][name]["inv"] += player["inv"]
        old = step["state"]
    print(json.dumps({"space": case["space"], "now": case["now"]}), flush=True)

"""One player has lost one item. Gives it back, and keeps what she has found and sold since.

lastgood repair ticket-4711 --names rooms.txt --since 'yesterday 18:00' --run 'python lost_sword.py ann sword-9'
"""

import json
import sys

name, lost = sys.argv[1:]
for line in sys.stdin:
    case = json.loads(line)
    then, now = (case[when]["players"][name]["inv"] for when in ("before", "now"))
    now += [item for item in then if item["id"] == lost and item not in now]
    print(json.dumps({"space": case["space"], "now": case["now"]}), flush=True)

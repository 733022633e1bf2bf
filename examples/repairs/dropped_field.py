"""Restores the players' titles, which version 1.1 did not know about and dropped when it saved.

lastgood repair titles --prefix room- --since 10:15 --until 10:40 --run 'python dropped_field.py'
"""

import json
import sys

for line in sys.stdin:
    case = json.loads(line)
    for name, player in (case["before"] or {"players": {}})["players"].items():
        case["now"]["players"][name].setdefault("title", player["title"])
    print(json.dumps({"space": case["space"], "now": case["now"]}), flush=True)

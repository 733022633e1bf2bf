"""Merges the last states of deleted rooms into the recreated ones. See "Deleted rooms" in README.md."""

import json
import sys

for line in sys.stdin:
    room = json.loads(line)
    for deleted in room["deleted"]:  # the job may have deleted the room more than once
        room["now"]["gold"] += deleted["state"]["gold"]
        room["now"]["items"] += deleted["state"]["items"]
    print(json.dumps({"space": room["space"], "now": room["now"]}), flush=True)

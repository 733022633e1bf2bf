"""Removes each item in owners.json from all rooms but its owner. See "Damage across rooms" in README.md."""

import json
import sys

with open("owners.json") as file:
    owners = json.load(file)

for line in sys.stdin:
    room = json.loads(line)
    items = {item["id"]: item for item in room["now"]["items"]}  # one room may have both copies
    room["now"]["items"] = [item for item in items.values() if owners.get(item["id"], room["space"]) == room["space"]]
    print(json.dumps({"space": room["space"], "now": room["now"]}), flush=True)

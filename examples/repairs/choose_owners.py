"""Chooses the room that keeps each duplicated item. See "Damage across rooms" in README.md."""

import json
from collections import defaultdict


def holders(path: str, moment: str) -> defaultdict[str, set[str]]:
    rooms_by_item = defaultdict(set)
    with open(path) as file:
        for room in map(json.loads, file):
            for item in (room[moment] or {"items": []})["items"]:
                rooms_by_item[item["id"]].add(room["space"])
    return rooms_by_item


before = holders("incident.jsonl", "before")
after = holders("incident.jsonl", "after")
owners = {}
for item_id, rooms in holders("current.jsonl", "now").items():
    if recipients := after[item_id] - before[item_id]:
        owners[item_id] = min(rooms & recipients or rooms - before[item_id] or rooms)
print(json.dumps(owners))

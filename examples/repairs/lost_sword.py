"""Restores one item that one player has lost, and keeps all later changes to the inventory.

lastgood repair ticket-4711 --names rooms.txt --since 'yesterday 18:00' --run 'python lost_sword.py ann sword-9'
"""

import json
import sys

player_name, lost_item_id = sys.argv[1:]
for line in sys.stdin:
    case = json.loads(line)
    earlier_inventory = case["before"]["players"][player_name]["inv"]
    inventory = case["now"]["players"][player_name]["inv"]
    inventory += [item for item in earlier_inventory if item["id"] == lost_item_id and item not in inventory]
    print(json.dumps({"space": case["space"], "now": case["now"]}), flush=True)

"""The repair script of the benchmark `incident`. It deducts nine tenths of every gain that `game 1.1` saved."""

import json
import sys

for room in map(json.loads, sys.stdin):
    players = {player["id"]: player for player in room["now"]["players"]}
    previous_gold = {player["id"]: player["gold"] for player in room["before"]["players"]}
    for step in room["steps"]:
        gold = {player["id"]: player["gold"] for player in step["state"]["players"]}
        if step["program"] == "game 1.1":
            for player_id, amount in gold.items():
                players[player_id]["gold"] -= max(0, amount - previous_gold[player_id]) // 10 * 9
        previous_gold = gold
    print(json.dumps({"space": room["space"], "now": room["now"]}), flush=True)

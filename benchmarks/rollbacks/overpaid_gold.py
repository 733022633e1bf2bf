"""The repair of the benchmark `incident`. It deducts nine tenths of every gain that `game 1.1` saved."""

import json
import sys
from typing import Any


def deduct_excess(room: dict[str, Any]) -> Any:
    players = {player["id"]: player for player in room["now"]["players"]}
    previous_gold = {player["id"]: player["gold"] for player in room["before"]["players"]}
    for step in room["steps"]:
        gold = {player["id"]: player["gold"] for player in step["state"]["players"]}
        if step["program"] == "game 1.1":
            for player_id, amount in gold.items():
                players[player_id]["gold"] -= max(0, amount - previous_gold[player_id]) // 10 * 9
        previous_gold = gold
    return room["now"]


if __name__ == "__main__":
    for record in map(json.loads, sys.stdin):
        print(json.dumps({"space": record["space"], "now": deduct_excess(record)}), flush=True)

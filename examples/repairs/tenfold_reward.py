"""Deducts the excess of the tenfold quest rewards that version 1.1 paid, and keeps all later income and spending.

lastgood repair tenfold --prefix room- --since 10:15 --until 10:40 --exact-steps \\
    --step-fields 'players/*/quests' --run 'python tenfold_reward.py'
"""

import gc
import json
import sys

from msgspec.json import decode  # comes with lastgood; most of a script's time goes into parsing

gc.disable()  # JSON has no cycles, and the search for them would take a fifth of the time
for line in sys.stdin.buffer:
    case = decode(line)
    previous_state = case["before"] or {"players": {}}
    for step in case["steps"]:
        if "game 1.1" in (step["program"] or ""):
            for name, player in step["state"]["players"].items():
                quests_before = previous_state["players"].get(name, {}).get("quests", 0)
                for quest in range(quests_before, player["quests"]):
                    correct_reward = 10 + quest * 7 % 50
                    case["now"]["players"][name]["gold"] -= 9 * correct_reward
        previous_state = step["state"]
    print(json.dumps({"space": case["space"], "now": case["now"]}), flush=True)

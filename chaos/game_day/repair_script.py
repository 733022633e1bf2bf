"""The script for `lastgood repair --steps`. Its arguments are the faulty program and what it overpaid per quest."""

import sys

import msgspec

if __name__ == "__main__":
    faulty_program = sys.argv[1]
    overpayment = int(sys.argv[2])
    for line in sys.stdin.buffer:
        room = msgspec.json.decode(line)
        previous_state = room["before"]
        for step in room["steps"]:
            if previous_state is not None and step["program"] == faulty_program:
                players = zip(room["now"]["players"], previous_state["players"], step["state"]["players"], strict=True)
                for current_player, before_step, after_step in players:
                    current_player["xp"] -= overpayment * (after_step["quests"] - before_step["quests"])
            previous_state = step["state"]
        print(msgspec.json.encode({"space": room["space"], "now": room["now"]}).decode(), flush=True)

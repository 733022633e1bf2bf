"""The script for `lastgood repair --steps`. Its arguments are the faulty program and what it overpaid per quest."""

import sys

import msgspec

if __name__ == "__main__":
    for line in sys.stdin.buffer:
        room = msgspec.json.decode(line)
        previous = room["before"]
        for step in room["steps"]:
            if previous is not None and step["program"] == sys.argv[1]:
                versions = zip(room["now"]["players"], previous["players"], step["state"]["players"], strict=True)
                for now, before, after in versions:
                    now["xp"] -= int(sys.argv[2]) * (after["quests"] - before["quests"])
            previous = step["state"]
        print(msgspec.json.encode({"space": room["space"], "now": room["now"]}).decode(), flush=True)

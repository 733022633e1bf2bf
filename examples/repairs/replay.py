"""Replays the recorded requests through the corrected code. See "Replay the requests" in README.md."""

import json
import sys
from typing import Any

from game import IllegalRequest, handle  # type: ignore[import-not-found]  # the corrected code of your service


def replay(room: dict[str, Any]) -> dict[str, Any]:
    if room["after"] != room["now"]:
        return {"leave": "a replay must run without --until"}
    steps = room["steps"]
    state = room["before"] or steps.pop(0)["state"]
    request = state.get("request")
    corrections: set[str | int] = set()  # the repairs and rollbacks that have not been undone
    for step in steps:
        previous_request, request = request, step["state"].get("request")
        kind, _, repair_name = (step["tx_id"] or "").partition(":")
        if kind in ("repair", "undo"):
            corrections ^= {repair_name}
        elif step["to_lvc"] is not None:  # an undo restores the version just before its rollback
            undone_lvc = step["to_lvc"] + 1
            corrections ^= {undone_lvc if undone_lvc in corrections else step["lvc"]}
        elif request in (None, previous_request):
            return {"leave": f"a save by {step['program']} has no request"}
        else:
            try:
                handle(state, request)
            except IllegalRequest as error:
                return {"leave": f"a request has become illegal: {error}"}
            state["request"] = request
    if corrections:
        return {"leave": "a repair or rollback has not been undone"}
    return {"now": state}


for room in map(json.loads, sys.stdin):
    print(json.dumps({"space": room["space"], **replay(room)}), flush=True)

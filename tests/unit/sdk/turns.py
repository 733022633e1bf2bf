"""Lets the event loop turn until something has happened."""

from typing import Any


def turned(seq: int, epoch: int, uid: int = 1, space: str = "room") -> dict[str, Any]:
    done = {"lvc": epoch + 10, "epoch": epoch, "from_lvc": 5, "to_lvc": 3, "snapshot": 1, "left_snapshot": 2}
    done |= {"pages_reverted": 1, "verified": True, "reason": "red", "uid": uid, "update": 4}
    return {"seq": seq, "index": seq, "type": "rollback.confirmed", "space": space, "at": "2026-01-01T00:00:00Z"} | done

"""Rooms whose older versions are only in the archive, for tests of history on real nodes."""

import json
import os
import time
from datetime import UTC, datetime

from lastgood_server.tools.probe import fetch
from tests.waiting import until

SHORT_JOURNAL = {"journal_bytes_max": 1 << 20, "checkpoint_bytes": 256 << 10}


def _json(node, path):
    answer = fetch(node.http, path, timeout_s=60)
    return json.loads(answer[2]) if answer is not None and answer[0] == 200 else None


def history_of(node) -> dict:
    rows = (_json(node, "/v1/cluster") or {}).get("nodes", ())
    return next((row.get("history") for row in rows if row["id"] == node.id), None) or {}


def outrun_the_journal(store) -> None:
    """Writes so much that a node which is offline now will need a snapshot transfer."""
    other = store.space("other", create=True, policy={"undo_bytes": 1})
    for _ in range(80):
        other.write(0, os.urandom(60_000))
        time.sleep(0.02)


class Rooms:
    """Rooms of 1, 5 and 200 KB, and each state that they have had."""

    def __init__(self, store) -> None:
        self._maps = {f"room-{kb}": os.urandom(kb * 500).hex() for kb in (1, 5, 200)}
        self.spaces = {name: store.space(name, create=True, policy={"undo_bytes": 1}) for name in self._maps}
        self.saved = {name: [] for name in self._maps}

    def save(self, *golds: int) -> None:
        for gold in golds:
            for name, states in self.saved.items():
                states.append({"gold": gold, "turn": len(states), "map": self._maps[name]})
                self.spaces[name].put(states[-1])

    def moment(self, pause_s: float = 0.05) -> str:
        time.sleep(pause_s)
        now = datetime.now(UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")
        time.sleep(0.05)
        return now

    def _state_on(self, node, name: str, at: str):
        return _json(node, f"/v1/spaces/{name}/state?consistency=stale&at={at}")

    def await_on(self, node) -> None:
        until(lambda: all(self._state_on(node, name, "live") == states[-1] for name, states in self.saved.items()))

    def missing_on(self, node) -> list[tuple[str, int]]:
        """Returns the versions that the node cannot read from its own archive."""
        self.await_on(node)
        versions = ((name, lvc, state) for name, states in self.saved.items() for lvc, state in enumerate(states, 1))
        return [(name, lvc) for name, lvc, state in versions if self._state_on(node, name, f"lvc:{lvc}") != state]

"""History of the clients' operations and their results, which is the checkers' only evidence.

All times come from one monotonic clock of one process. The outcome is `ok`, `fail` (nothing happened) or `info`
(unknown). After an `info` the process id is never used again, because its operation may take effect at any later time.
"""

from __future__ import annotations

import itertools
import json
from collections.abc import Iterable
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any, Literal

Outcome = Literal["ok", "fail", "info"]
Kind = Literal["write", "read", "pastread", "snapshot", "snapread", "rollback", "fence", "trade", "open", "close"]


@dataclass(slots=True)
class Op:
    """One operation on one space.

    `args`: write {values: {register: value}, if_lvc?, epoch?, tx_id}, pastread {lvc}, snapread {id},
    rollback {to | lvc, epoch?}, fence {lvc}: many spaces got a new epoch at once, and who had changed went back.
    `result` when ok: write {lvc, epoch}, read {values, lvc, epoch}, snapshot {id, lvc, epoch, root}, pastread and
    snapread {values}, rollback {lvc, epoch, from_lvc, to_lvc}, fence {lvc, epoch, from_lvc}; when fail: {code}; when
    info: {why}.
    """

    process: int
    kind: Kind
    space: str
    args: dict[str, Any]
    called: float
    returned: float | None = None
    outcome: Outcome = "info"
    result: dict[str, Any] = field(default_factory=dict)
    node: str = ""
    attempts: int = 1


class OperationHistory:
    """Grows while the workload runs."""

    def __init__(self) -> None:
        self.ops: list[Op] = []

    def add(self, op: Op) -> Op:
        self.ops.append(op)
        return op

    def take(self) -> list[Op]:
        """All operations so far, which are then forgotten here."""
        taken, self.ops = self.ops, []
        return taken

    def longest_gap(self, start: float, stop: float) -> float:
        """Seconds of the longest stretch between `start` and `stop` in which no write was acknowledged."""
        times = sorted(
            op.returned
            for op in self.ops
            if op.outcome == "ok" and op.kind == "write" and op.returned is not None and start <= op.returned <= stop
        )
        edges = [start, *times, stop]
        return max((b - a for a, b in itertools.pairwise(edges)), default=0.0)


def append(path: Path, ops: Iterable[Op], *, origin: float = 0.0) -> None:
    """Adds operations to a file, one JSON object a line, in order of call; times count from `origin`."""
    with open(path, "a", encoding="utf-8") as file:
        for op in sorted(ops, key=lambda op: op.called):
            row = asdict(op)
            row["called"] = round(op.called - origin, 6)
            row["returned"] = None if op.returned is None else round(op.returned - origin, 6)
            file.write(json.dumps(row, sort_keys=True) + "\n")

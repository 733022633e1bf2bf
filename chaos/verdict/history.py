"""History of the clients' operations and their results, which is the checkers' only evidence.

All times come from one monotonic clock of one process. The outcome is `ok`, `fail` (nothing happened) or `info`
(unknown). After an `info` the process id is never used again, because its operation may take effect at any later time.
"""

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

    kind      args                                                  result if the outcome is `ok`
    write     values: {register: value}, tx_id, if_lvc?, epoch?     lvc, epoch
    read                                                            values, lvc, epoch
    pastread  lvc                                                   values
    snapshot  pin                                                   id, lvc, epoch, root
    snapread  id                                                    values
    rollback  to (a snapshot ID) or lvc, epoch?                     lvc, epoch, from_lvc, to_lvc
    fence     lvc                                                   lvc, epoch, from_lvc

    `pastread` reads an earlier version, and `snapread` reads a snapshot. `fence` is a bulk operation that gives many
    spaces a new epoch, and rolls back those that have changed. The result of a `fail` has the key `code`, and that of
    an `info` has the key `why`. `called` and `returned` are times. The field names are the keys in `history.jsonl`.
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
    """Collects the operations of a running workload."""

    def __init__(self) -> None:
        self.ops: list[Op] = []

    def add(self, op: Op) -> Op:
        self.ops.append(op)
        return op

    def take(self) -> list[Op]:
        """Removes and returns all operations recorded so far."""
        ops = self.ops
        self.ops = []
        return ops

    def longest_gap(self, start: float, stop: float) -> float:
        """Returns the longest time in seconds between `start` and `stop` in which no write was acknowledged."""
        times = sorted(
            op.returned
            for op in self.ops
            if op.outcome == "ok" and op.kind == "write" and op.returned is not None and start <= op.returned <= stop
        )
        edges = [start, *times, stop]
        return max((later - earlier for earlier, later in itertools.pairwise(edges)), default=0.0)


def append_to_file(path: Path, ops: Iterable[Op], *, origin: float = 0.0) -> None:
    """Appends the operations as JSON lines in call order, with times relative to `origin`."""
    with open(path, "a", encoding="utf-8") as file:
        for op in sorted(ops, key=lambda op: op.called):
            row = asdict(op)
            row["called"] = round(op.called - origin, 6)
            row["returned"] = None if op.returned is None else round(op.returned - origin, 6)
            file.write(json.dumps(row, sort_keys=True) + "\n")

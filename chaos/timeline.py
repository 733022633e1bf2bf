"""Writes the events of a run as they happen, one JSON object per line, for `lastgood chaos report`.

Every row has `at` (seconds since the start of the run, as in history.jsonl) and `kind`; format.md has the table.
"""

import json
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Final, TextIO

SERVICE: Final = "service"  # the target of events that affect the clients' data rather than a node


class FaultTimeline:
    """Records events in the file `path`, or discards them if it is None. It is not thread-safe.

    Each line is flushed immediately, so that a crash leaves a readable file.
    """

    def __init__(self, path: Path | None = None, *, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self.started = clock()
        self._file: TextIO | None = open(path, "w", encoding="utf-8") if path is not None else None  # noqa: SIM115
        self._active_faults: dict[tuple[str, str], int] = {}  # (name, target) -> fault number
        self._last_fault_number = 0

    def seconds(self) -> float:
        """Returns the time since the start of the run."""
        return self._clock() - self.started

    def add(self, kind: str, **fields: Any) -> None:
        if self._file is not None:
            row = {"at": round(self.seconds(), 3), "kind": kind, **fields}
            self._file.write(json.dumps(row, sort_keys=True) + "\n")
            self._file.flush()

    def begin(self, name: str, targets: Sequence[str], detail: str = "") -> None:
        """Records the start of a fault on these nodes or links (`n1>n2`), unless it is already active there."""
        for target in targets:
            if (name, target) in self._active_faults:
                continue
            self._last_fault_number += 1
            self._active_faults[name, target] = self._last_fault_number
            self.add("fault", phase="start", number=self._last_fault_number, name=name, target=target, detail=detail)

    def end(self, name: str | None = None, targets: Sequence[str] | None = None) -> None:
        """Records the end of the matching faults. An omitted argument matches everything."""
        for fault_name, target in list(self._active_faults):
            if name in (None, fault_name) and (targets is None or target in targets):
                number = self._active_faults.pop((fault_name, target))
                self.add("fault", phase="stop", number=number, name=fault_name, target=target)

    def close(self) -> None:
        self.end()
        if self._file is not None:
            self._file.close()
            self._file = None

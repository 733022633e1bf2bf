"""Writes the events of a run as they happen, one JSON object per line, for `lastgood chaos report`.

Every row has `at` (seconds since the start of the run, as in history.jsonl) and `kind`; docs/format.md has the table.
"""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Final, TextIO

SERVICE: Final = "service"  # the target of events that affect the clients' data rather than a node


class FaultTimeline:
    """Writes to `path`, or nowhere if that is None. For one thread. Flushes each line, so a crash leaves a readable
    file."""

    def __init__(self, path: Path | None = None, *, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self.started = clock()
        self._file: TextIO | None = open(path, "w", encoding="utf-8") if path is not None else None  # noqa: SIM115
        self._open: dict[tuple[str, str], tuple[int, str]] = {}  # (name, node or link) -> number, node or link
        self._numbers = 0

    def seconds(self) -> float:
        """Since the start."""
        return self._clock() - self.started

    def add(self, kind: str, **facts: Any) -> None:
        if self._file is not None:
            row = {"at": round(self.seconds(), 3), "kind": kind, **facts}
            self._file.write(json.dumps(row, sort_keys=True) + "\n")
            self._file.flush()

    # ------------------------------------------------------------------ faults

    def begin(self, name: str, targets: Sequence[str], detail: str = "") -> None:
        """A fault starts on these nodes (or links, `n1>n2`). One that is open already goes on."""
        for target in targets:
            if (name, target) in self._open:
                continue
            self._numbers += 1
            self._open[name, target] = (self._numbers, target)
            self.add("fault", phase="start", number=self._numbers, name=name, target=target, detail=detail)

    def end(self, name: str | None = None, targets: Sequence[str] | None = None) -> None:
        """Ends this fault, or all; on these targets, or all."""
        for key in list(self._open):
            if name in (None, key[0]) and (targets is None or key[1] in targets):
                number, target = self._open.pop(key)
                self.add("fault", phase="stop", number=number, name=key[0], target=target)

    def close(self) -> None:
        self.end()
        if self._file is not None:
            self._file.close()
            self._file = None

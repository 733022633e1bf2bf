"""Shared parts of the transfer benchmarks: results with all their values, a transfer's status, concurrent writes."""

import asyncio
import http.client
import json
import os
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Self
from urllib.parse import urlsplit

import lastgood
from benchmarks.harness import PAGE, Report, quantile
from benchmarks.transfer.cutproxy import CutProxy

TIMEOUT_S = 300.0
LOOK_S = 0.05  # more often, and the answers take a tenth of what the node that is measured can do
WRITERS = 4
SLOTS = 256
CALM_S = 4.0  # of writes before anything else happens …
SETTLE_S = 1.0  # … the first of which do not count


class Results(Report):
    """A report with ratios, of works that last as long as they do."""

    def __init__(self, *, runs: int) -> None:
        super().__init__(seconds=0.0, runs=runs)

    def add(self, name: str, values: list[float], unit: str) -> None:
        super().add(name, [value for value in values if value is not None], unit)

    def ratio(self, name: str, over: str, under: str) -> None:
        """Of two medians, if both were measured."""
        top, bottom = self.values.get(over), self.values.get(under)
        if top and bottom and bottom["median"]:
            self.add(name, [top["median"] / bottom["median"]], "x")


@dataclass
class Seen:
    """A transfer as its receiver's HTTP shows it; times of time.perf_counter(), 0 = not yet."""

    row: dict[str, Any] | None = None
    begun: float = 0.0
    ended: float = 0.0

    @property
    def seconds(self) -> float:
        return self.ended - self.begun


class Onlooker:
    """Asks a node for its transfers over one connection, from a thread, until the first incoming one is done."""

    def __init__(self, url: str) -> None:
        parts = urlsplit(url)
        self._address = (parts.hostname or "", parts.port or 80)
        self._connection: http.client.HTTPConnection | None = None

    def wait(self) -> Seen:
        """Raises TimeoutError after TIMEOUT_S."""
        seen, deadline = Seen(), time.monotonic() + TIMEOUT_S
        while time.monotonic() < deadline:
            rows = self._ask("/v1/transfers")
            incoming = [row for row in rows or () if row["direction"] == "in"]
            if incoming:
                row = min(incoming, key=lambda row: str(row["started"]))
                seen.row = row
                seen.begun = seen.begun or time.perf_counter()
                if row["state"] == "done":
                    seen.ended = time.perf_counter()
                    return seen
            time.sleep(LOOK_S)
        raise TimeoutError(f"no transfer was done in {TIMEOUT_S:.0f} s: {seen.row}")

    def _ask(self, path: str) -> Any:
        try:
            if self._connection is None:
                self._connection = http.client.HTTPConnection(*self._address, timeout=5)
            self._connection.request("GET", path)
            answer = self._connection.getresponse()
            raw = answer.read()
            return json.loads(raw) if answer.status == 200 else None
        except OSError, http.client.HTTPException, ValueError:
            self._connection = None
            return None


def cut_half_way(results: Results, name: str, proxy: CutProxy, size: int, copy: Callable[[], float]) -> None:
    """Copies so many bytes through the proxy, uncut and then cut once half way. `copy` returns the seconds it took."""
    seconds, carried = [], []
    for run in range(results.runs + 1):
        before = proxy.carried
        if run:
            proxy.cut_after(size // 2)
        seconds.append(copy())
        time.sleep(1)
        carried.append(proxy.carried - before)
    results.add(f"{name}_uncut", seconds[:1], "s")
    results.add(f"{name}_half_way", seconds[1:], "s")
    results.add(f"{name}_sent_twice", [(count - carried[0]) / 1e6 for count in carried[1:]], "MB")


@dataclass
class Writes:
    """Durable writes of 256 B that go on in a thread; (when it ended, seconds) of each. `where`: endpoints."""

    where: Any
    done: list[tuple[float, float]] = field(default_factory=list)
    errors: int = 0

    def __enter__(self) -> Self:
        self._stop = threading.Event()
        self._thread = threading.Thread(target=lambda: asyncio.run(self._run()), daemon=True)
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        self._thread.join(timeout=30)

    async def _run(self) -> None:
        async with lastgood.connect(self.where) as store:
            room = await store.space("beside", create=True)
            await asyncio.gather(*(self._write(room, worker) for worker in range(WRITERS)))

    async def _write(self, room: lastgood.Space, worker: int) -> None:
        number = 0
        while not self._stop.is_set():
            before = time.perf_counter()
            try:
                await room.write((number * WRITERS + worker) % SLOTS * PAGE, os.urandom(256))
            except lastgood.LastgoodError:
                self.errors += 1
            now = time.perf_counter()
            self.done.append((now, now - before))
            number += 1

    def p99_ms(self, start: float, stop: float) -> float:
        """Of the writes that ended in between; NaN if there are none."""
        return quantile([took for at, took in self.done if start <= at <= stop], 0.99) * 1000

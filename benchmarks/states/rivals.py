"""`rooms --rivals`: loads rooms, and modifies and conditionally saves them, in each store of `rival_stores.py`."""

import argparse
import gc
import os
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from itertools import cycle
from pathlib import Path
from typing import Any

from benchmarks.harness import Report, quantile, timed
from benchmarks.states.rival_stores import CLIENTS, STARTERS, NotInstalled, RoomStore
from lastgood_server.chaos.game_day.game import Game

ROOMS = 64
STATE_BYTES = (20_000, 100_000)


async def compare(report: Report, given: argparse.Namespace) -> int:
    """Runs one system at a time. Returns 1 if one of them is not installed."""
    exit_status = 0
    room_count, sizes = given.rooms or ROOMS, given.state_bytes or STATE_BYTES
    for start in STARTERS:
        try:
            async with start(given.folder, report.note) as stores:
                for store in stores:
                    for state_bytes in sizes:
                        await _measure_store(report, store, room_count, state_bytes, given.save_seconds)
        except NotInstalled as error:
            report.note(f"the comparison is incomplete: {error}")
            exit_status = 1
    report.save(given.results, rooms=room_count, state_bytes=sizes, save_seconds=given.save_seconds)
    return exit_status


async def _measure_store(report: Report, store: RoomStore, room_count: int, state_bytes: int, change_s: float) -> None:
    games = {f"{store.name}-{state_bytes}-{number}": Game(number, state_bytes) for number in range(room_count)}
    rooms_by_client = [cycle(list(games)[client::CLIENTS]) for client in range(CLIENTS)]  # so there are no conflicts

    def play(room: str, state: Any) -> None:
        games[room].state = state
        games[room].step()

    def change(client: int, _: int) -> Awaitable[object]:
        room = next(rooms_by_client[client])
        return store.change(client, room, partial(play, room))

    def load(client: int, _: int) -> Awaitable[object]:
        return store.load(client, next(rooms_by_client[client]))

    for room, game in games.items():
        await store.create(room, game.state)
        await store.change(0, room, partial(play, room))
    await store.finish_deferred_work()
    name = f"{store.name}_{state_bytes / 1000:g}KB"
    await _measure(report, store, f"{name}_change", change, change_s, is_write=True)
    await _measure(report, store, f"{name}_load", load, report.seconds, is_write=False)
    for room, game in games.items():
        if await store.load(0, room) != game.state:
            raise RuntimeError(f"{room} differs from the state that was saved last")


async def _measure(
    report: Report,
    store: RoomStore,
    name: str,
    operation: Callable[[int, int], Awaitable[object]],
    duration_s: float,
    *,
    is_write: bool,
) -> None:
    figures = defaultdict(list)
    for _ in range(report.runs):
        gc.freeze()
        log_before_bytes = await store.log_bytes()
        servers_before_s = sum(map(cpu_s, store.pids))
        client_before_s = time.process_time()
        throughput, latencies_s = await timed(duration_s, CLIENTS, operation)
        count = len(latencies_s)
        figures["per_s", "1/s"].append(throughput)
        figures["p99", "ms"].append(1000 * quantile(latencies_s, 0.99))
        figures["client_cpu_time", "us"].append(1e6 * (time.process_time() - client_before_s) / count)
        if is_write:
            logged_bytes = await store.log_bytes() - log_before_bytes
            if logged_bytes > 0:
                figures["log", "B"].append(logged_bytes / count)
            else:
                report.note(f"{name}: the log was truncated during this run, so its growth is unknown")
            await store.finish_deferred_work()
        figures["server_cpu_time", "us"].append(1e6 * (sum(map(cpu_s, store.pids)) - servers_before_s) / count)
    for (figure, unit), values in figures.items():
        report.add(f"{name}_{figure}", values, unit)


def cpu_s(pid: int) -> float:
    """Returns the CPU time of a process and its descendants, including those that have ended."""
    with suppress(FileNotFoundError, ProcessLookupError):
        ticks = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[11:15]
        children = " ".join(path.read_text() for path in Path(f"/proc/{pid}/task").glob("*/children")).split()
        return sum(map(int, ticks)) / os.sysconf("SC_CLK_TCK") + sum(cpu_s(int(child)) for child in children)
    return 0

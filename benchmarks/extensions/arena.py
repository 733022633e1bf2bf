"""T4, T11: local snapshots of a live arena of 64 MiB, their memory; reads of a leased snapshot by another process."""

import multiprocessing
import random
import threading
import time
from collections.abc import Callable
from multiprocessing.connection import Connection
from pathlib import Path
from timeit import timeit
from typing import Any

import numpy as np

from benchmarks.harness import MIB, PAGE, Report, scratch
from lastgood.arena import Arena, attach

SIZE = 64 * MIB
PAGES = SIZE // PAGE
SHARE = PAGES * 15 // 100
THREADS = 16
CONTEXT = multiprocessing.get_context("spawn")


def run(report: Report, folder: str | None, *, full: bool) -> None:
    with Arena(None, SIZE) as probe:
        report.note(
            f"written pages are found by: {probe.tracking}; the first figure is a look at 64 MiB that finds nothing"
        )
        empty = [timeit(probe.snapshot, number=2000) / 2000 for _ in range(report.runs)]
        report.add("arena_snapshot_of_nothing", [seconds * 1e6 for seconds in empty], "us")
    _snapshots(report, "in_memory", {})
    with scratch(folder) as root:
        _snapshots(report, "in_files", {"path": f"{root}/arena"})
        _snapshots(report, "by_comparing", {"tracking": "compare"})
        _memory(report)
        _readers(report, root)


# ------------------------------------------------------------ snapshots and rollbacks


def _snapshots(report: Report, name: str, settings: dict[str, Any]) -> None:
    """Touch so many random pages and take a snapshot, again and again: the rate is that of both together."""
    with Arena(None, SIZE, **settings) as arena:
        arena.array(0, np.uint8, SIZE)[:] = 1
        arena.snapshot()
        for touched, words in ((1, "1_page"), (SHARE, "15pct")):
            measured = [_touch_and_take(arena, touched, report.seconds) for _ in range(report.runs)]
            what = f"of_{words}_{name}"
            report.add(f"arena_snapshots_{what}_per_s", [rate for rate, _, _ in measured], "1/s")
            report.add(f"arena_snapshots_{what}_per_cpu_s", [rate for _, rate, _ in measured], "1/s")
            report.times(f"arena_snapshot_{what}", [times for *_, times in measured], "us")
            report.times(f"arena_rollback_{what}", [_touch_and_go_back(arena, touched, report.seconds / 4)], "us")


def _touch(arena: Arena, touched: int) -> list[Callable[[int], None]]:
    """Different ways to write one byte in each of `touched` pages."""
    chance = random.Random(touched)
    first_words = arena.array(7, np.uint8, SIZE - 7)[::PAGE]
    memory = arena.memory

    def one(place: int) -> Callable[[int], None]:
        def write(value: int) -> None:
            memory[place] = value & 255

        return write

    def many(pages: np.ndarray) -> Callable[[int], None]:
        def write(value: int) -> None:
            first_words[pages] = value & 255

        return write

    if touched == 1:
        return [one(chance.randrange(PAGES) * PAGE + 7) for _ in range(64)]
    return [many(np.array(chance.sample(range(PAGES), touched))) for _ in range(64)]


def _touch_and_take(arena: Arena, touched: int, seconds: float) -> tuple[float, float, list[float]]:
    """Rounds a second, and a second of this thread's own time (others use the machine too); seconds of each."""
    ways, clock, times = _touch(arena, touched), time.perf_counter, []
    begun, own, number = clock(), time.thread_time(), 0
    end = begun + seconds
    while (now := clock()) < end:
        number += 1
        ways[number & 63](number)
        now = clock()
        arena.snapshot()
        times.append(clock() - now)
    return number / (clock() - begun), number / (time.thread_time() - own), times


def _touch_and_go_back(arena: Arena, touched: int, seconds: float) -> list[float]:
    """The seconds of each rollback over one snapshot."""
    ways, clock, times = _touch(arena, touched), time.perf_counter, []
    end, number = clock() + seconds, 0
    good = arena.snapshot("good")
    while clock() < end or not times:
        number += 1
        ways[number & 63](number)
        arena.snapshot()
        now = clock()
        arena.rollback(good)
        times.append(clock() - now)
    return times


# ------------------------------------------------------------ memory


def _memory(report: Report) -> None:
    """Measures in a separate process how far memory grows at most while the ring fills."""
    here, there = CONTEXT.Pipe()
    child = CONTEXT.Process(target=_measure_memory, args=(there,))
    child.start()
    base, peak, images, without = here.recv()
    child.join()
    report.add("arena_memory_idle", [(base - without) / SIZE], "times the arena")
    report.add("arena_memory_before_images_of_the_ring", [images / MIB], "MiB")
    report.add("arena_memory_peak_beyond_before_images", [(peak - base - images) / SIZE * 100], "% of the arena")


def _measure_memory(told: Connection) -> None:
    without = _status("VmRSS")
    with Arena(None, SIZE) as arena:
        arena.array(0, np.uint8, SIZE)[:] = 1
        arena.snapshot()
        ways = _touch(arena, SHARE)
        base = _status("VmRSS")
        Path("/proc/self/clear_refs").write_text("5")  # the peak begins here
        for number in range(64):
            ways[number](number)
            arena.snapshot()
        told.send((base, _status("VmHWM"), arena._history.before_image_count * PAGE, without))


def _status(field: str) -> int:
    lines = Path("/proc/self/status").read_text().splitlines()
    return 1024 * next(int(line.split()[1]) for line in lines if line.startswith(field + ":"))


# ------------------------------------------------------------ readers


def _readers(report: Report, root: str) -> None:
    """The owner goes on: 20 snapshots a second of 1 % touched pages; the reader holds one of before."""
    with Arena(None, SIZE, path=f"{root}/read") as arena:
        arena.array(0, np.uint64, SIZE // 8)[:] = np.arange(SIZE // 8)
        arena.snapshot()
        arena.serve()
        here, there = CONTEXT.Pipe()
        child = CONTEXT.Process(target=_read, args=(f"{root}/read", there, report.seconds, report.runs))
        child.start()
        ways, number = _touch(arena, PAGES // 100), 0
        while not here.poll(0.05):
            number += 1
            ways[number & 63](number)
            arena.snapshot()
        opened, plain, copied = here.recv()
        child.join()
    report.add("arena_reader_open_and_verify_64MiB", [seconds * 1000 for seconds in opened], "ms")
    for name, measured in (("", plain), ("_copied", copied)):
        report.add(f"arena_page_reads{name}_16_threads_per_s", [rate for rate, _ in measured], "1/s")
        report.times(f"arena_page_read{name}", [times for _, times in measured], "us")


def _read(path: str, told: Connection, seconds: float, runs: int) -> None:
    reader = attach(path)
    opened = []
    for _ in range(runs):
        begun = time.perf_counter()
        state = reader.snapshot()
        opened.append(time.perf_counter() - begun)
        state.close()
    with reader.snapshot() as state:
        plain = [_threads(lambda page: state.page(page)[8], seconds) for _ in range(runs)]
        copied = [_threads(lambda page: bytes(state.page(page)), seconds) for _ in range(runs)]
    told.send((opened, plain, copied))


def _threads(read: Callable[[int], Any], seconds: float) -> tuple[float, list[float]]:
    """Reads a second of all threads together, each timed (which is in the rate); every sixteenth time is kept."""
    counts, times = [0] * THREADS, []
    start = threading.Barrier(THREADS + 1)

    def work(place: int) -> None:
        pages = [random.Random(place).randrange(PAGES) for _ in range(4096)]
        clock, kept, done = time.perf_counter, [], 0
        start.wait()
        end = clock() + seconds
        now = clock()
        while now < end:
            for page in pages:
                now = clock()
                read(page)
                took = clock() - now
                if not done & 15:
                    kept.append(took)
                done += 1
        counts[place] = done
        times.extend(kept)

    threads = [threading.Thread(target=work, args=(place,)) for place in range(THREADS)]
    for thread in threads:
        thread.start()
    start.wait()
    begun = time.perf_counter()
    for thread in threads:
        thread.join()
    return sum(counts) / (time.perf_counter() - begun), times

"""Both trackers report every written page, regardless of which thread or system call wrote it."""

import logging
import mmap
import os
import random
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import numpy as np
import pytest

from lastgood.arena import TrackingUnavailable, kernel, tracking
from lastgood.arena.faults import FaultSampler
from lastgood.arena.kernel import KernelTracker
from lastgood.arena.tracking import choose_tracker
from tests.unit.sdk.arena.tracking import BOTH, PAGE, WHY_NOT, Memory


@pytest.mark.parametrize("kind", BOTH)
@pytest.mark.parametrize("page_size", [4096, 16384])
def test_each_write_is_reported_once(kind: str, page_size: int) -> None:
    memory = Memory(300, page_size)
    tracker = memory.tracker(kind)
    assert memory.look(tracker) == []
    for pages in ([7], [0, 299], list(range(5, 12)), list(range(0, 300, 2)), list(range(300)), [3, 4, 9]):
        for page in pages:
            memory.live[page, -1] += 1
            memory.live[page, 0] += 1
        assert memory.look(tracker) == pages
        assert memory.look(tracker) == []
    tracker.close()


@pytest.mark.parametrize("kind", BOTH)
def test_random_writes_are_reported(kind: str) -> None:
    chance = np.random.default_rng(7)
    memory = Memory(257)
    tracker = memory.tracker(kind)
    for _ in range(200):
        pages = np.unique(chance.integers(0, 257, int(chance.integers(1, 100))))
        memory.live[pages, int(chance.integers(0, PAGE))] += 1
        assert memory.look(tracker) == pages.tolist()
    tracker.close()


@pytest.mark.parametrize("kind", BOTH)
def test_writes_by_system_calls_are_reported(kind: str) -> None:
    memory = Memory(16)
    tracker = memory.tracker(kind)
    view = memoryview(memory.bytes)
    reader, writer = os.pipe()
    os.write(writer, b"x" * 10)
    os.readv(reader, [view[3 * PAGE : 3 * PAGE + 10]])
    left, right = socket.socketpair()
    with left, right:
        left.sendall(b"y" * 10)
        right.recv_into(view[5 * PAGE - 5 : 5 * PAGE + 5])
    os.close(reader)
    os.close(writer)
    assert memory.look(tracker) == [3, 4, 5]
    tracker.close()


def test_scan_resumes_when_run_buffer_is_full(monkeypatch: pytest.MonkeyPatch) -> None:
    """More runs than the vector takes: the scan goes on where it stopped."""
    if WHY_NOT:
        pytest.skip(WHY_NOT)
    monkeypatch.setattr(kernel, "_RUNS_MAX", 4)
    for page_size in (PAGE, 4 * PAGE):
        memory = Memory(64, page_size)
        tracker = memory.tracker("kernel")
        for pages in ([1, 3, 5, 7], [0, 2, 4, 6, 8], list(range(0, 64, 3)), [63]):
            memory.live[pages, 5] += 1
            memory.live[pages, -5] += 1
            assert memory.look(tracker) == pages
            assert memory.look(tracker) == []
        tracker.close()


@pytest.mark.skipif(bool(WHY_NOT), reason=WHY_NOT or "-")
@pytest.mark.parametrize("runs_max", [600, 65_536])
def test_page_written_during_long_scan_is_reported_once(monkeypatch: pytest.MonkeyPatch, runs_max: int) -> None:
    """Above 512 runs the kernel may name an end that is too early."""
    monkeypatch.setattr(kernel, "_RUNS_MAX", runs_max)
    memory, pages = Memory(2000), list(range(0, 2000, 2))
    tracker, ioctl = memory.tracker("kernel"), kernel.fcntl.ioctl

    def beside_a_writer(*given: Any) -> Any:
        count = ioctl(*given)
        memory.live[pages, 0] += 1
        return count

    memory.live[pages, 0] += 1
    monkeypatch.setattr(kernel.fcntl, "ioctl", beside_a_writer)
    assert memory.look(tracker) == memory.look(tracker) == pages
    tracker.close()


@pytest.mark.parametrize("kind", BOTH)
def test_concurrent_writes_are_never_missed(kind: str) -> None:
    """Threads write while the pages are looked at: what was seen last is, in the end, what is there."""
    memory = Memory(64)
    tracker = memory.tracker(kind)
    stop = threading.Event()

    def write(first: int) -> None:
        number = 0
        while not stop.is_set():
            number += 1
            memory.live[first + 8 * (number % 8), number % PAGE] = number % 251

    threads = [threading.Thread(target=write, args=(first,)) for first in range(3)]
    for thread in threads:
        thread.start()
    for _ in range(300 if kind == "kernel" else 50):
        memory.look(tracker)
    stop.set()
    for thread in threads:
        thread.join()
    memory.look(tracker)
    assert np.array_equal(memory.seen[1:], memory.live)
    tracker.close()


@pytest.mark.parametrize("kind", BOTH)
def test_sparse_writes_from_any_thread_are_reported(kind: str) -> None:
    """So few that the kernel's reports of faults are asked first, which know only those of one thread."""
    chance = random.Random(3)
    memory = Memory(64)
    tracker = memory.tracker(kind)
    with ThreadPoolExecutor(1) as other:
        for number in range(1500 if kind == "kernel" else 100):
            wrote: set[int] = set()
            for who in chance.choices(("me", "other", "nobody"), k=chance.randrange(4)):
                page = chance.randrange(64)
                if who == "nobody":
                    mmap.mmap(-1, PAGE)[0] = 1  # a fault elsewhere
                    continue
                wrote.add(page)
                if who == "me":
                    memory.live[page, 0] += 1
                else:
                    other.submit(memory.live[page].__setitem__, 0, memory.live[page, 0] + 1).result()
            asks = other if number % 7 == 0 else None
            found = asks.submit(memory.look, tracker).result() if asks else memory.look(tracker)
            assert found == sorted(wrote)
    tracker.close()


def test_sampler_reports_fault_addresses_of_its_thread() -> None:
    """Not a matter of right or wrong but of speed: without them each look is at all pages."""
    memory = Memory(64)
    try:
        faults, tracker = FaultSampler(), memory.tracker("kernel")
    except TrackingUnavailable as error:
        pytest.skip(str(error))
    memory.live[:] = 1
    known = 0
    for number in range(100):  # other faults may come between at any time
        memory.look(tracker)
        faults.take_addresses()
        memory.live[number % 64, 7] += 1
        found = faults.take_addresses()
        known += found == [memory.address + number % 64 * PAGE + 7]
    assert known > 50
    tracker.close()
    faults.close()
    faults.close()


def _refused() -> KernelTracker:
    raise TrackingUnavailable("this kernel is too old for the test")


def test_fallback_to_comparing_is_logged_once(caplog: pytest.LogCaptureFixture) -> None:
    memory = Memory(2)
    tracking._logged_reasons.discard("this kernel is too old for the test")
    with caplog.at_level(logging.WARNING, logger="lastgood.arena"):
        for _ in range(3):
            assert choose_tracker("auto", _refused, lambda: memory.tracker("compare")).kind == "compare"  # type: ignore
    assert [record.getMessage() for record in caplog.records] == [
        "arena.compares_pages: this kernel is too old for the test"
    ]
    with pytest.raises(TrackingUnavailable):
        choose_tracker("kernel", _refused, lambda: memory.tracker("compare"))  # type: ignore
    with pytest.raises(ValueError, match="'guess'"):
        choose_tracker("guess", _refused, lambda: memory.tracker("compare"))  # type: ignore


def test_unavailable_tracking_reports_the_reason(monkeypatch: pytest.MonkeyPatch) -> None:
    memory = Memory(2)
    monkeypatch.setattr(kernel.platform, "machine", lambda: "vax")
    with pytest.raises(TrackingUnavailable, match="vax"):
        memory.tracker("kernel")
    monkeypatch.undo()
    monkeypatch.setattr(kernel, "KERNEL_PAGE_BYTES", 65536)
    with pytest.raises(TrackingUnavailable, match="65536"):
        memory.tracker("kernel")

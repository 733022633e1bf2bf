"""A swap opens its guard at the switch, and confirms it or rolls it back according to the outcome."""

import asyncio
import signal
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from types import TracebackType
from typing import Any

import pytest

import lastgood
from lastgood import hotswap
from lastgood.hotswap import Outcome, Reason
from tests.unit.sdk.hotswap import plugins
from tests.unit.sdk.hotswap.hosts import SHORT_S, limits, made, swap
from tests.unit.sdk.hotswap.thread_hosts import made as made_threads
from tests.unit.sdk.hotswap.thread_hosts import swap as swap_in_thread


class Guard:
    """What a space's guard does, written down. `fate` is what it raises; `gate` is what it waits for."""

    def __init__(self, log: list[str], **fate: Any) -> None:
        self.log = log
        self.fate = fate

    async def __aenter__(self) -> Guard:
        if "enter_gate" in self.fate:
            await self.fate["enter_gate"].wait()
        self.log.append(f"opened {self.fate.get('label')}")
        if "enter" in self.fate:
            raise self.fate["enter"]
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if "exit_gate" in self.fate:
            await self.fate["exit_gate"].wait()
        self.log.append("confirmed" if kind is None else f"rolled back: {error}")
        if "exit" in self.fate:
            raise self.fate["exit"]


def guarded(log: list[str], **fate: Any) -> Callable[[str], Guard]:
    return lambda label: Guard(log, label=label, **fate)


async def test_successful_swap_confirms_the_guard(tmp_path: Path) -> None:
    log: list[str] = []
    async with made(tmp_path, guard=guarded(log)) as host:
        outcome, _ = await swap(host, plugins.good(tmp_path))
    assert outcome.live and log == ["opened v2", "confirmed"]


async def test_guard_is_rolled_back_before_the_old_version_ticks_again(tmp_path: Path) -> None:
    log: list[str] = []
    async with made(tmp_path, guard=guarded(log)) as host:
        swapping = asyncio.ensure_future(
            host.swap(plugins.write(tmp_path, "bad.py", "VERSION='v2'\n" + plugins.CORRUPTS))
        )
        while not swapping.done():
            log.append(await host.tick())
        outcome = await swapping
    assert outcome.reason is Reason.INVARIANT and outcome.guard_error is None
    opened = log.index("opened v2")
    assert log[opened + 1] == "rolled back: invariant returned False"
    assert all(one.endswith("of v1") for one in log[:opened] + log[opened + 2 :]) and len(log) > opened + 2


async def test_failure_before_the_switch_opens_no_guard(tmp_path: Path) -> None:
    log: list[str] = []
    async with made(tmp_path, guard=guarded(log)) as host:
        await swap(host, plugins.write(tmp_path, "bad.py", "1 / 0"))
        await swap(host, plugins.good(tmp_path, more="\ndef health_check(state): return False"))
    assert log == []


async def test_failed_switch_rolls_back_the_open_guard(tmp_path: Path) -> None:
    """The state has changed since the rehearsal, and now it can't be migrated."""
    log: list[str] = []
    more = """
seen = []
def migrate(state, version):
    seen.append(state)
    if len(seen) == 2:
        raise RuntimeError("not that one")
    return state
"""
    async with made(tmp_path, guard=guarded(log)) as host:
        outcome, said = await swap(host, plugins.good(tmp_path, more=more))
        assert outcome.reason is Reason.SWITCH and host.version == "v1"
        assert all(one.endswith("v1") for one in said)
    assert log == ["opened v2", "rolled back: RuntimeError: not that one"]


async def test_swap_fails_if_the_guard_cannot_be_opened(tmp_path: Path) -> None:
    log: list[str] = []
    refused = lastgood.UpdateInProgress("an update is open")
    async with made(tmp_path, guard=guarded(log, enter=refused)) as host:
        outcome, _ = await swap(host, plugins.good(tmp_path))
    assert outcome.reason is Reason.SWITCH and "update_in_progress: an update is open" in str(outcome.error)
    assert log == ["opened v2"]


async def test_guard_that_opens_too_late_is_confirmed(tmp_path: Path) -> None:
    """Ticks did not wait for it, and what they wrote meanwhile must not be rolled back."""
    log: list[str] = []
    opening = asyncio.Event()
    async with made(tmp_path, guard=guarded(log, enter_gate=opening), limits=limits(guard_s=SHORT_S)) as host:
        outcome, _ = await swap(host, plugins.good(tmp_path))
        assert outcome.reason is Reason.HANG and log == []
        assert "opening the guard did not finish within 0.05 s" in str(outcome.error)
        opening.set()
    assert log == ["opened v2", "confirmed"]


async def test_failed_confirmation_restores_the_old_version(tmp_path: Path) -> None:
    """The deadline has passed: the cluster has gone back by itself."""
    log: list[str] = []
    async with made(tmp_path, guard=guarded(log, exit=lastgood.Conflict("the deadline has passed"))) as host:
        outcome, _ = await swap(host, plugins.good(tmp_path))
        assert outcome.reason is Reason.CONFIRM and "the deadline has passed" in str(outcome.error)
        assert host.version == "v1" and host.state["by"] == "v1"
    assert log == ["opened v2", "confirmed"]


async def test_failed_guard_rollback_is_reported(tmp_path: Path) -> None:
    log: list[str] = []
    async with made(tmp_path, guard=guarded(log, exit=lastgood.UnknownOutcome("no answer"))) as host:
        outcome, _ = await swap(host, plugins.write(tmp_path, "bad.py", "VERSION='v2'\n" + plugins.BAD_TICK_3))
    assert outcome.reason is Reason.TICK and outcome.guard_error is not None and "no answer" in outcome.guard_error


@pytest.mark.usefixtures("steady_clock")
async def test_ticks_wait_at_most_guard_s_for_a_rollback(tmp_path: Path) -> None:
    log: list[str] = []
    ending = asyncio.Event()
    options: Any = {"guard": guarded(log, exit_gate=ending), "limits": limits(guard_s=SHORT_S)}
    async with made(tmp_path, **options) as host:
        swapping = asyncio.ensure_future(
            host.swap(plugins.write(tmp_path, "bad.py", "VERSION='v2'\n" + plugins.CORRUPTS))
        )
        while not log:
            await host.tick()
        assert (await host.tick()).endswith("v1") and not swapping.done()
        ending.set()
        while not swapping.done():
            await host.tick()
        assert (await swapping).reason is Reason.INVARIANT
    assert log == ["opened v2", "rolled back: invariant returned False"]


async def test_cancellation_while_the_guard_opens_confirms_it(tmp_path: Path) -> None:
    log: list[str] = []
    opening = asyncio.Event()
    async with made(tmp_path, guard=guarded(log, enter_gate=opening)) as host:
        swapping = asyncio.ensure_future(host.swap(plugins.good(tmp_path)))
        while not host._tasks:  # the guard's is the first
            await asyncio.sleep(0)
        swapping.cancel()
        with pytest.raises(asyncio.CancelledError):
            await swapping
        assert (await host.tick()) == "1 of v1"
        opening.set()
    assert log == ["opened v2", "confirmed"]


ENDS: Any = [({}, "v2"), ({"exit": lastgood.Conflict("the deadline has passed")}, "v1")]


@pytest.mark.parametrize(("fate", "stays"), ENDS)
async def test_cancellation_during_confirmation_waits_for_its_outcome(
    tmp_path: Path, fate: dict[str, Any], stays: str
) -> None:
    """The cluster's answer decides which code stays; only then does the cancellation go on."""
    log: list[str] = []
    ending = asyncio.Event()
    async with made(tmp_path, guard=guarded(log, exit_gate=ending, **fate)) as host:
        swapping = asyncio.ensure_future(host.swap(plugins.good(tmp_path)))
        while host.phase is not hotswap.Phase.CONFIRMING or host._active_guard is not None:
            await host.tick()
        for _ in range(3):
            swapping.cancel()
            await asyncio.sleep(0)
        ending.set()
        with pytest.raises(asyncio.CancelledError):
            await swapping
        assert host.version == stays and host.phase is hotswap.Phase.LIVE
    assert log == ["opened v2", "confirmed"]


async def test_cancellation_before_confirmation_rolls_back(tmp_path: Path) -> None:
    """The last tick of the probation was made, and nobody was asked to confirm yet: all goes back."""
    log: list[str] = []
    async with made(tmp_path, guard=guarded(log)) as host:
        swapping = asyncio.ensure_future(host.swap(plugins.good(tmp_path)))
        while host.phase is not hotswap.Phase.CONFIRMING:
            await host.tick()
        swapping.cancel()
        with pytest.raises(asyncio.CancelledError):
            await swapping
        assert host.version == "v1"
    assert log == ["opened v2", "rolled back: the swap was cancelled before it was confirmed"]


# ---------------------------------------------------------------- threads


class ThreadGuard(Guard):
    def __enter__(self) -> ThreadGuard:
        if "enter_gate" in self.fate:
            self.fate["enter_gate"].wait()
        self.log.append(f"opened {self.fate.get('label')}")
        if "enter" in self.fate:
            raise self.fate["enter"]
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.log.append("confirmed" if kind is None else f"rolled back: {error}")
        if "exit" in self.fate:
            raise self.fate["exit"]


BAD = "VERSION='v2'\n" + plugins.CORRUPTS


@pytest.mark.parametrize(
    ("source", "fate", "reason", "wanted"),
    [
        (plugins.GOOD, {}, None, ["opened v2", "confirmed"]),
        (BAD, {}, Reason.INVARIANT, ["opened v2", "rolled back: invariant returned False"]),
        ("1 / 0", {}, Reason.IMPORT, []),
        (plugins.GOOD, {"enter": lastgood.UpdateInProgress("open")}, Reason.SWITCH, ["opened v2"]),
        (plugins.GOOD, {"exit": lastgood.Conflict("too late")}, Reason.CONFIRM, ["opened v2", "confirmed"]),
        (
            BAD,
            {"exit": lastgood.UnknownOutcome("no")},
            Reason.INVARIANT,
            ["opened v2", "rolled back: invariant returned False"],
        ),
    ],
)
def test_thread_host_ends_the_guard_with_the_swap(
    tmp_path: Path, source: str, fate: dict[str, Any], reason: Reason | None, wanted: list[str]
) -> None:
    log: list[str] = []
    outcome = swap_threads(tmp_path, source, guard=lambda label: ThreadGuard(log, label=label, **fate))
    assert outcome.reason is reason and outcome.live == (reason is None) and log == wanted
    assert (outcome.guard_error is not None) == ("exit" in fate and source is BAD)


def test_thread_host_confirms_a_guard_that_opens_too_late(tmp_path: Path) -> None:
    log: list[str] = []
    opening = threading.Event()
    told = threading.Event()

    class Told(ThreadGuard):
        def __exit__(self, *ended: Any) -> None:
            super().__exit__(*ended)
            told.set()

    outcome = swap_threads(
        tmp_path,
        plugins.GOOD,
        guard=lambda label: Told(log, label=label, enter_gate=opening),
        limits=limits(guard_s=SHORT_S),
    )
    assert outcome.reason is Reason.HANG and log == []
    opening.set()
    assert told.wait(60) and log == ["opened v2", "confirmed"]


@pytest.fixture
def interrupt() -> Iterator[Callable[[], None]]:
    """Ctrl-C in the main thread, once; returns when it was heard there."""
    struck = threading.Event()

    def strike(*_: object) -> None:
        if not struck.is_set():
            struck.set()
            raise KeyboardInterrupt

    def send() -> None:
        while not struck.wait(0.001):  # a signal just before a thread begins to wait does not wake it
            signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGINT)

    before = signal.signal(signal.SIGINT, strike)
    yield send
    signal.signal(signal.SIGINT, before)


@pytest.mark.parametrize(("fate", "stays"), ENDS)
def test_interrupt_during_confirmation_waits_for_its_outcome(
    tmp_path: Path, interrupt: Callable[[], None], fate: dict[str, Any], stays: str
) -> None:
    """Ctrl-C in the thread that swaps, while the guard's end is under way in another one."""
    log: list[str] = []

    class Struck(ThreadGuard):
        def __exit__(self, *ended: Any) -> None:
            interrupt()
            super().__exit__(*ended)

    with made_threads(tmp_path, guard=lambda label: Struck(log, label=label, **fate)) as host:
        with ticking(host), pytest.raises(KeyboardInterrupt):
            host.swap(plugins.good(tmp_path))
        assert host.version == stays and host.phase is hotswap.Phase.LIVE
    assert log == ["opened v2", "confirmed"]


def test_interrupt_while_the_guard_opens_confirms_it(tmp_path: Path, interrupt: Callable[[], None]) -> None:
    """Left open, its deadline would take back what the old code writes from now on."""
    log: list[str] = []
    told = threading.Event()

    class Struck(ThreadGuard):
        def __enter__(self) -> ThreadGuard:
            interrupt()
            return super().__enter__()

        def __exit__(self, *ended: Any) -> None:
            super().__exit__(*ended)
            told.set()

    with made_threads(tmp_path, guard=lambda label: Struck(log, label=label)) as host:
        with pytest.raises(KeyboardInterrupt):
            host.swap(plugins.good(tmp_path))
        assert host.tick() == "1 of v1"
        assert told.wait(10) and log == ["opened v2", "confirmed"]


@contextmanager
def ticking(host: hotswap.ThreadHost) -> Iterator[None]:
    """Another thread ticks meanwhile."""
    enough = threading.Event()

    def tick() -> None:
        while not enough.wait(0.001):
            host.tick()

    with ThreadPoolExecutor(1) as pool:
        ticks = pool.submit(tick)
        try:
            yield
        finally:
            enough.set()
        ticks.result()


def swap_threads(tmp_path: Path, source: str, **options: Any) -> Outcome:
    """One swap of a ThreadHost while another thread ticks."""
    with made_threads(tmp_path, **options) as host, ThreadPoolExecutor(1) as pool:
        outcome, _ = swap_in_thread(host, pool, plugins.write(tmp_path, "new.py", source))
        return outcome

"""A follower acknowledges entries before it applies them, so that apply does not delay the leader."""

import asyncio
import random
import threading
from collections.abc import Callable
from typing import Any

import pytest

from lastgood_server.chaos.sim.disk import SimDisk
from lastgood_server.cluster.consensus import ticks
from lastgood_server.cluster.consensus.replica import Replica, ReplicaConfig
from lastgood_server.cluster.threads import Threads
from lastgood_server.wal.journal import JournalConfig, RaftJournal
from tests.unit.cluster.consensus.machine import Machine


class LateThreads(Threads):
    """Threads that begin when they may: until then the disk is at work."""

    def __init__(self) -> None:
        self.may_begin = threading.Event()

    def spawn(self, work: Callable[[], None], *, name: str) -> threading.Thread:
        return super().spawn(lambda: (self.may_begin.wait(), work())[1], name=name)


async def test_follower_acknowledges_before_it_applies(monkeypatch: pytest.MonkeyPatch, refusing_port: int) -> None:
    monkeypatch.setattr(ticks, "TICK_S", 3600.0)  # no timer: ticks come from what happened
    threads, events, ticked = LateThreads(), [], asyncio.Event()
    journal = RaftJournal.open(SimDisk(seed=1), "/journal", JournalConfig(bytes_max=65_536))
    replica = Replica(
        config=ReplicaConfig("a", "test", "a-1", ("127.0.0.1", 0), {"b": ("127.0.0.1", refusing_port)}),
        journal=journal,
        machine=Machine(),  # type: ignore[arg-type]
        now=lambda: 0.0,
        random=random.Random(1).random,
        wall_ms=lambda: 0,
        on_fatal=lambda error: pytest.fail(repr(error)),
        threads=threads,
    )

    def tick() -> None:
        events.append("tick")
        ticked.set()

    def take_append(*_: Any) -> None:
        journal.append(b"entry", journal.last_index + 1, journal.term)

    monkeypatch.setattr(replica.core, "tick", tick)
    monkeypatch.setattr(replica.core, "advance", tick)
    monkeypatch.setattr(type(replica.core), "has_work", True)
    monkeypatch.setattr(replica.core, "on_message", take_append)
    monkeypatch.setattr(replica.core, "on_durable", lambda: events.append("answer"))
    await replica.start()
    sync, syncs = journal.sync, threading.Semaphore(1)  # the second one could end before the loop's next turn
    monkeypatch.setattr(journal, "sync", lambda mark: syncs.acquire() and sync(mark))
    try:
        events.clear()
        replica.on_message("b", 1, {"type": "append_entries"})
        for _ in range(20):
            await asyncio.sleep(0)
        assert events == []  # the disk is at work, and the leader waits
        threads.may_begin.set()
        async with asyncio.timeout(60):
            ticked.clear()
            await ticked.wait()
        assert events[:2] == ["answer", "tick"]
    finally:
        threads.may_begin.set()
        syncs.release(100)
        await replica.stop(hand_over=False)

"""Journal records that are reported as durable are on disk, whether Linux AIO or the thread synced them."""

import asyncio
import errno
import os
import signal
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from lastgood_server.cluster.consensus import syncer
from lastgood_server.cluster.consensus.syncer import JournalSyncer
from lastgood_server.wal.checks import FailStop
from lastgood_server.wal.disk import RealDisk
from lastgood_server.wal.journal import JournalConfig, RaftJournal
from lastgood_server.wal.kernel_sync import KernelSync, try_create_kernel_sync

CONFIG = JournalConfig(bytes_max=262_144)


def started(journal: RaftJournal, **callbacks: Any) -> tuple[JournalSyncer, asyncio.Event]:
    durable = asyncio.Event()
    loop = asyncio.get_running_loop()
    return JournalSyncer(
        journal, loop, callbacks.get("on_durable", durable.set), callbacks.get("failed", raised)
    ), durable


def raised(error: BaseException) -> None:
    raise error


@pytest.fixture
def kernel() -> Iterator[KernelSync]:
    """Skips where there is none."""
    found = try_create_kernel_sync()
    if found is None:
        pytest.skip("this kernel, or the rules of this container, do not offer fdatasync by Linux AIO")
    yield found
    found.close()


@pytest.mark.parametrize("by_kernel", [True, False])
async def test_synced_entries_survive_reopening(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, by_kernel: bool, request: pytest.FixtureRequest
) -> None:
    if by_kernel:
        request.getfixturevalue("kernel")
    else:
        monkeypatch.setattr(syncer, "try_create_kernel_sync", lambda: None)
    journal = RaftJournal.open(RealDisk(), str(tmp_path / "j"), CONFIG)
    running, durable = started(journal)
    for index in range(1, 400):  # over several segments, which the thread makes
        durable.clear()
        journal.append(b"%d" % index * 100, index, 1)
        running.request_sync()
        if index % 7:
            await durable.wait()
    running.stop()
    await asyncio.sleep(0)
    assert (running._kernel is not None) == by_kernel
    journal.close()
    again = RaftJournal.open(RealDisk(), str(tmp_path / "j"), CONFIG)
    assert again.entries(390, 400) == [(b"%d" % index * 100, index, 1) for index in range(390, 400)]


async def test_stop_completes_a_running_kernel_sync(tmp_path: Path, kernel: KernelSync) -> None:
    journal = RaftJournal.open(RealDisk(), str(tmp_path / "j"), CONFIG)
    running, _ = started(journal)
    journal.append(b"last words", 1, 1)
    running.request_sync()
    running.stop()
    assert journal.durable_lsn == journal.lsn


async def test_failed_sync_is_not_retried(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kernel: KernelSync) -> None:
    real = KernelSync.wait_for_result

    def fails(self: KernelSync) -> None:
        real(self)
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    monkeypatch.setattr(KernelSync, "wait_for_result", fails)
    failed: asyncio.Future[BaseException] = asyncio.get_running_loop().create_future()
    journal = RaftJournal.open(RealDisk(), str(tmp_path / "j"), CONFIG)
    running, durable = started(journal, failed=failed.set_result)
    journal.append(b"lost", 1, 1)
    running.request_sync()
    assert isinstance(await failed, FailStop) and not durable.is_set()
    assert journal.durable_lsn < journal.lsn
    journal.append(b"later", 2, 1)
    with pytest.raises(FailStop, match="already failed"):
        journal.sync_now()
    running.stop()


def test_kernel_sync_reports_invalid_file_descriptors(kernel: KernelSync) -> None:
    reader, writer = os.pipe()
    try:
        with pytest.raises(OSError, match=os.strerror(errno.EINVAL)):  # nothing there that could be synced
            kernel.start(writer)
        with pytest.raises(OSError, match=os.strerror(errno.EBADF)):
            kernel.start(10_000)
    finally:
        os.close(reader)
        os.close(writer)


def test_signal_during_a_sync_is_not_a_disk_failure(kernel: KernelSync, tmp_path: Path) -> None:
    """It ended nodes that were being stopped, and kept them halted."""
    signals: list[int] = []
    before = signal.signal(signal.SIGALRM, lambda number, frame: signals.append(number))
    with open(tmp_path / "file", "wb") as file:
        begins = threading.Timer(0.3, kernel.start, [file.fileno()])
        signal.setitimer(signal.ITIMER_REAL, 0.05, 0.05)
        try:
            begins.start()
            kernel.wait_for_result()
        finally:
            signal.setitimer(signal.ITIMER_REAL, 0)
            signal.signal(signal.SIGALRM, before)
            begins.join()
    assert signals


def test_interrupted_disk_space_query_is_retried(monkeypatch: pytest.MonkeyPatch) -> None:
    real, asked = os.statvfs, []

    def interrupted(path: str) -> os.statvfs_result:
        asked.append(path)
        if len(asked) % 2:
            raise InterruptedError(errno.EINTR, os.strerror(errno.EINTR))
        return real(path)

    monkeypatch.setattr(os, "statvfs", interrupted)
    assert 0 < RealDisk().free_bytes("/") < RealDisk().total_bytes("/")

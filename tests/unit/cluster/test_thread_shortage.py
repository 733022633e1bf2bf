"""A node survives a lack of threads, or exits in a way that lets a supervisor restart it."""

import os
import threading
from unittest.mock import Mock

import pytest

from lastgood.connection.lookups import LookupFailed, look_up
from lastgood_server.cluster import node_main
from lastgood_server.cluster.storage.halt_file import HALT_FILE
from lastgood_server.cluster.threads import REAL_THREADS
from lastgood_server.wal.checks import FailStop


def refuse_threads(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(threading.Thread, "start", Mock(side_effect=RuntimeError("can't start new thread")))


@pytest.fixture
def exit_process(monkeypatch: pytest.MonkeyPatch) -> Mock:
    monkeypatch.setattr(os, "_exit", exit_process := Mock())
    return exit_process


def test_pool_runs_its_work_while_no_thread_can_start(monkeypatch):
    pool = REAL_THREADS.pool(2, name="test")
    refuse_threads(monkeypatch)
    may_finish = threading.Event()
    futures = [pool.submit(may_finish.wait) for _ in range(3)]
    may_finish.set()
    pool.shutdown()
    assert [future.result() for future in futures] == [True] * 3


async def test_lookup_without_a_thread_fails_like_any_other(monkeypatch):
    with monkeypatch.context() as shortage, pytest.raises(LookupFailed):
        refuse_threads(shortage)
        await look_up("localhost", 80)
    assert await look_up("localhost", 80, wait_s=60)


def test_node_that_lacks_a_thread_may_be_restarted(monkeypatch, exit_process, tmp_path):
    refuse_threads(monkeypatch)
    with pytest.raises(RuntimeError) as refusal:
        REAL_THREADS.spawn(print, name="install")
    node_main.halt(str(tmp_path), refusal.value)
    exit_process.assert_called_once_with(node_main.EXIT_FAILED)
    assert not (tmp_path / HALT_FILE).exists()


def test_halt_is_recorded_without_a_thread(monkeypatch, exit_process, tmp_path):
    refuse_threads(monkeypatch)
    monkeypatch.setattr("signal.setitimer", Mock())  # the timer belongs to the test runner
    node_main.halt(str(tmp_path), FailStop("a sync failed"))
    exit_process.assert_called_once_with(node_main.EXIT_FATAL)
    assert (tmp_path / HALT_FILE).read_text() == "a sync failed"


def test_halt_ends_the_process_even_if_logging_fails(monkeypatch, exit_process, tmp_path):
    monkeypatch.setattr(node_main.log, "write_line", Mock(side_effect=MemoryError))
    with pytest.raises(MemoryError):
        node_main.halt(str(tmp_path), FailStop("a sync failed"))
    exit_process.assert_called_once_with(node_main.EXIT_FATAL)

"""The watcher of `lastgood watch --exec`, tested with an HTTP client that returns canned responses."""

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import IO, Any
from unittest.mock import Mock

import pytest

from lastgood_server.tools.cli.states.watch_exec import FailoverClient, Watcher, WatchOptions

SPACE = {"uid": 1, "lvc": 2, "epoch": 1, "size": 3, "state": "active"}
DATA = {"/data": (b"new", '"1-1-2"'), "/snapshots/7/data": (b"old", '"root"')}


@pytest.fixture
def answers(monkeypatch: pytest.MonkeyPatch) -> dict[str, Any]:
    """The documents that the link answers with, by path."""
    answers: dict[str, Any] = {"": SPACE}

    def fetch(_: FailoverClient, into: IO[bytes], whole: Any, path: str, **query: object) -> tuple[str, Any]:
        content, etag = DATA[path]
        into.write(content)
        whole.update(content)
        return etag, whole

    monkeypatch.setattr(FailoverClient, "get_json", lambda _, path, **query: answers[path])
    monkeypatch.setattr(FailoverClient, "fetch", fetch)
    return answers


def watcher(folder: Path, script: str) -> Watcher:
    """Makes a watcher that repeats a failed command at once. The script gets the folder as $0, and the file as $1."""
    return Watcher(
        WatchOptions("room", ["sh", "-c", script, str(folder)], [], None, None, 1, 0, False, False), str(folder)
    )


def test_watcher_delivers_the_state_from_before_an_open_bulk_update(answers: dict[str, Any], tmp_path: Path) -> None:
    answers[""] = {**SPACE, "state": "updating"}
    answers["/updates"] = [{"state": "open", "label": "v2", "spaces": []}]
    answers["/moment"] = {"snapshot": 7}
    answers["/snapshots/7"] = {"lvc": 1, "root": "root"}
    watcher(tmp_path, 'cp "$1" "$0/got"').poll()
    assert (tmp_path / "got").read_text() == "old"


@pytest.mark.usefixtures("answers")
@pytest.mark.parametrize(("status", "got"), [(0, "new"), (1, "newnew")])
def test_removed_file_is_delivered_again_only_if_the_command_failed(tmp_path: Path, status: int, got: str) -> None:
    one = watcher(tmp_path, f'cat "$1" >> "$0/got"; rm "$1"; exit {status}')
    one.poll()
    one.poll()
    assert (tmp_path / "got").read_text() == got


@pytest.mark.usefixtures("answers")
def test_backoff_does_not_overflow_after_many_failures(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    start = Mock(return_value=Mock(wait=lambda: 1))
    monkeypatch.setattr(subprocess, "Popen", start)
    one = watcher(tmp_path, "")
    for _ in range(1100):
        one.poll()
    assert start.call_count == 1100


SIGNAL_IN_FINALIZER = """
import signal, sys, time
from lastgood_server.tools.cli.states import watch_exec

class Garbage:
    def __del__(self):
        signal.raise_signal(signal.Signals[sys.argv[2]])

def poll(watcher):
    try:
        Garbage()
        time.sleep(600)
    finally:
        time.sleep(2 * watch_exec.STOP_RETRY_S)  # like a command that is slow to terminate
        print("cleaned up")

signal.signal(signal.SIGINT, signal.default_int_handler)
watch_exec.Watcher.poll = poll
watch_exec.main()
"""


@pytest.mark.parametrize("signal_name", ["SIGTERM", "SIGINT"])
def test_signal_during_a_finalizer_stops_the_watcher_cleanly(tmp_path: Path, signal_name: str) -> None:
    options = WatchOptions("room", ["true"], [], None, None, 1, 1, False, False)
    output = subprocess.check_output(
        [sys.executable, "-c", SIGNAL_IN_FINALIZER, json.dumps(options._asdict()), signal_name],
        env={**os.environ, "TMPDIR": str(tmp_path)},
        timeout=20,
    )
    assert output == b"cleaned up\n"
    assert list(tmp_path.iterdir()) == []

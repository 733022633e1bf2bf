"""`lastgood lock`, `locks` and `unlock`, with real processes, signals and a terminal."""

import json
import os
import pty
import signal
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import pytest
from click.testing import CliRunner

import lastgood.sync
from lastgood_server.tools.cli.main import cli

pytestmark = pytest.mark.cluster
LASTGOOD = str(Path(sys.executable).with_name("lastgood"))
WITH_GRANDCHILD = "sleep 600 & echo $LASTGOOD_LOCK_TOKEN; wait"


@pytest.fixture
def name() -> str:
    return f"match-{os.urandom(6).hex()}"


def command(urls, *words):
    return CliRunner().invoke(cli, words, env={"LASTGOOD_ENDPOINTS": ",".join(urls)})


def lock_command(running, name, *words):
    return [LASTGOOD, "lock", name, "--endpoints", running.endpoints[0], "--", *words]


@contextmanager
def holder(running, name, script, wrapper=()):
    """Yields once the script has printed the token. The output ends only when all its processes have ended."""
    words = lock_command(running, name, *wrapper, "sh", "-c", script)
    with subprocess.Popen(words, stdout=subprocess.PIPE) as process:
        try:
            assert int(process.stdout.readline()) == locks(running, name)[0]["token"]
            yield process
            assert process.communicate(timeout=10)[0] == b""
        finally:
            process.kill()


def locks(running, prefix):
    return json.loads(command(running.endpoints, "locks", prefix, "--json").stdout)


def test_holder_is_shown_and_can_be_broken(running, name):
    with lastgood.sync.connect(running.endpoints, program="worker 1") as store:
        store.put(name, {})
        with pytest.raises(lastgood.LockLost), store.lock(name):
            for words in (["locks", name], ["space", "show", name]):
                assert "worker 1, 127.0.0.1" in command(running.endpoints, *words).stdout
            assert command(running.endpoints, "lock", name, "--", "true").exit_code == 75
            assert [command(running.endpoints, "unlock", name).exit_code for _ in range(2)] == [0, 1]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "status"),
    [
        (["sh", "-c", "sleep 600 & exit 7", "--json", "--json"], 7),
        (["sh", "-c", "kill -KILL $$"], 137),
        (["setsid", "sh", "-c", "(sleep 600 &); exit 9"], 9),
        ([sys.executable, "-c", "import os; os.setsid()"], 0),
        (["./no-such-program"], 127),
        (["/"], 126),
    ],
)
def test_status_is_that_of_the_command(running, name, words, status):
    assert subprocess.run(lock_command(running, name, *words), capture_output=True, timeout=60).returncode == status
    assert locks(running, name) == []


def test_process_group_ends_when_the_lock_is_lost(running, name):
    with holder(running, name, WITH_GRANDCHILD) as process:
        command(running.endpoints, "unlock", name)
    assert process.returncode == 76


@pytest.mark.slow
def test_process_group_ends_when_lastgood_is_killed(running, name):
    with holder(running, name, WITH_GRANDCHILD) as process:
        process.kill()
    assert process.returncode == -signal.SIGKILL


@pytest.mark.slow
@pytest.mark.parametrize("wrapper", [["setsid"], ["timeout", "30"], ["sh", "-c", 'timeout 30 "$@"; true', "sh"]])
@pytest.mark.parametrize("is_killed", [False, True])
def test_command_that_starts_its_own_process_group_ends(running, name, wrapper, is_killed):
    with holder(running, name, "(sleep 30 &); echo $LASTGOOD_LOCK_TOKEN; sleep 30", wrapper) as process:
        if is_killed:
            process.kill()
        else:
            command(running.endpoints, "unlock", name)
    assert process.returncode == (-signal.SIGKILL if is_killed else 76)


@pytest.mark.slow
@pytest.mark.parametrize(("signal_name", "wrapper"), [("TERM", []), ("INT", []), ("TERM", ["setsid"])])
def test_signal_reaches_the_command(running, name, signal_name, wrapper):
    with holder(running, name, f"trap 'exit 9' {signal_name}; {WITH_GRANDCHILD}", wrapper) as process:
        process.send_signal(signal.Signals[f"SIG{signal_name}"])
    assert (process.returncode, locks(running, name)) == (9, [])


@pytest.mark.slow
def test_command_reads_the_terminal_and_is_not_suspended(running, name):
    controller, terminal = pty.openpty()
    words = lock_command(running, name, "sh", "-c", "echo ready; read a; echo got-$a; read b; echo got-$b")
    script = '"$@"; echo status-$?; read c; echo got-$c'
    login = "import os, sys; os.login_tty(0); os.execvp('sh', sys.argv[1:])"
    with subprocess.Popen([sys.executable, "-c", login, "sh", "-c", script, "sh", *words], stdin=terminal) as shell:
        os.close(terminal)
        try:
            steps = [("ready", "1\n"), ("got-1", "\x1a2\n"), ("status-0", "3\n"), ("got-3", "")]
            output = ""
            for expected, typed in steps:
                while expected not in output:
                    output += os.read(controller, 1024).decode()
                os.write(controller, typed.encode())
        finally:
            shell.kill()
            os.close(controller)
    assert "got-2" in output

"""Runs a command in a process group that cannot outlive this process, or the call that has started it.

A *watchdog* leads the group, because a leader cannot start a session: `setsid` would fork and return at once. When its
pipe from this process closes, the watchdog kills the group, and any group that the command has started for itself.
Neither process is reaped before the last signal is sent, so that the IDs of these groups cannot be reused.

The group gets the terminal only once it tries to use it, so that a pager in the same pipeline keeps working. Ctrl-Z has
no effect, because a suspended process could neither keep a lock nor kill the group.
"""

import asyncio
import os
import signal
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from typing import IO, Final

from lastgood_server.tools.cli.states import group_watchdog

FORWARDED_SIGNALS: Final = (
    signal.SIGINT,
    signal.SIGTERM,
    signal.SIGHUP,
    signal.SIGQUIT,
    signal.SIGUSR1,
    signal.SIGUSR2,
)
TERMINAL_SIGNALS: Final = (signal.SIGTTIN, signal.SIGTTOU)  # they stop a background group that uses the terminal
FOREGROUND_CHECK_S: Final = 0.2


class CannotStart(Exception):
    """The command could not be executed. `status` is the exit status that a shell would report."""

    def __init__(self, program: str, error: OSError) -> None:
        super().__init__(f"cannot run {program}: {error.strerror}")
        self.status = 127 if isinstance(error, FileNotFoundError) else 126


async def run_in_process_group(command: Sequence[str], environment: Mapping[str, str]) -> int:
    """Returns the command's exit status as a shell would. The group is killed at the end, also after a cancellation."""
    has_changed = asyncio.Event()
    with ExitStack() as cleanup:
        watchdog = cleanup.enter_context(_Watchdog())
        group_ids = [watchdog.pid]
        cleanup.enter_context(_handling_signals(group_ids, has_changed))
        try:
            child = subprocess.Popen(
                command, env=environment, process_group=watchdog.pid, close_fds=False, preexec_fn=watchdog.watch_caller
            )
        except OSError as error:
            raise CannotStart(command[0], error) from None
        group_ids.append(child.pid)  # this group exists only if the command starts it, as `timeout` does
        cleanup.callback(_pass_terminal, group_ids, os.getpgrp())
        cleanup.callback(child.wait)
        cleanup.callback(child.kill)  # it may be in neither group
        cleanup.callback(_signal_groups, group_ids, signal.SIGKILL)  # the watchdog may have been killed
        cleanup.callback(watchdog.kill_group)
        await _wait_for_exit(child.pid, group_ids, has_changed)
    return child.returncode if child.returncode >= 0 else 128 - child.returncode


class _Watchdog(subprocess.Popen[bytes]):
    """The process that runs `group_watchdog`."""

    stdin: IO[bytes]
    stdout: IO[bytes]

    def __init__(self) -> None:
        arguments = [sys.executable, "-I", "-S", group_watchdog.__file__]
        super().__init__(arguments, bufsize=0, stdin=subprocess.PIPE, stdout=subprocess.PIPE, process_group=0)
        self._read_acknowledgement()

    def _read_acknowledgement(self) -> None:
        if not self.stdout.read(1):
            raise OSError("the process that supervises the command did not start")

    def watch_caller(self) -> None:
        """Is called between fork and exec, so that the command never runs unsupervised."""
        self.stdin.write(b"%d" % os.getpid())
        self._read_acknowledgement()

    def kill_group(self) -> None:
        """Waits for the watchdog to finish, but does not reap it, which would free the group's ID."""
        self.stdin.close()
        os.kill(self.pid, signal.SIGCONT)
        self.stdout.read()


def _signal_groups(group_ids: Sequence[int], signal_number: int) -> None:
    for group_id in group_ids:
        with suppress(ProcessLookupError, PermissionError):
            os.killpg(group_id, signal_number)


@contextmanager
def _handling_signals(group_ids: Sequence[int], has_changed: asyncio.Event) -> Iterator[None]:
    """A signal that this process ignores, as under `nohup`, stays ignored, also in the command."""
    loop = asyncio.get_running_loop()

    def forward(signal_number: int) -> None:
        _signal_groups(group_ids, signal_number)
        _signal_groups(group_ids, signal.SIGCONT)

    handled = [number for number in FORWARDED_SIGNALS if signal.getsignal(number) is not signal.SIG_IGN]
    for signal_number in handled:
        loop.add_signal_handler(signal_number, forward, signal_number)
    # A background job's use of the terminal stops all processes of its pipeline, which must not include this one.
    ineffective = [signal.SIGTSTP, *TERMINAL_SIGNALS]
    for signal_number in (signal.SIGCHLD, *ineffective):
        loop.add_signal_handler(signal_number, has_changed.set)
    try:
        yield
    finally:
        for signal_number in (signal.SIGCHLD, *handled, *ineffective):
            loop.remove_signal_handler(signal_number)


async def _wait_for_exit(pid: int, group_ids: Sequence[int], has_changed: asyncio.Event) -> None:
    """Does not reap the process."""
    while True:
        has_changed.clear()
        change = os.waitid(os.P_PID, pid, os.WEXITED | os.WSTOPPED | os.WNOHANG | os.WNOWAIT)
        if change and change.si_code in (os.CLD_EXITED, os.CLD_KILLED, os.CLD_DUMPED):
            return
        stop_signal = change.si_status if change else None
        needs_terminal = stop_signal in TERMINAL_SIGNALS
        if stop_signal == signal.SIGTSTP or (
            needs_terminal and _pass_terminal([os.getpgrp(), *group_ids], os.getpgid(pid))
        ):
            needs_terminal = False
            _signal_groups(group_ids, signal.SIGCONT)
        with suppress(TimeoutError):  # no signal reports that the shell has moved a running job to the foreground
            await asyncio.wait_for(has_changed.wait(), FOREGROUND_CHECK_S if needs_terminal else None)


def _pass_terminal(from_group_ids: Sequence[int], to_group_id: int) -> bool:
    """Changes the foreground group of the terminal, and returns True, if one of `from_group_ids` has it."""
    previous_mask = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTTOU])
    try:
        with suppress(OSError), open("/dev/tty", "rb", buffering=0) as terminal:
            if os.tcgetpgrp(terminal.fileno()) in from_group_ids:
                os.tcsetpgrp(terminal.fileno(), to_group_id)
                return True
        return False
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, previous_mask)

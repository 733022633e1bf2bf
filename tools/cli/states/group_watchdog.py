"""A program that kills its process group, a command, the command's own group and their descendants when its input ends.

It runs with only the standard library, and acknowledges its start and the command's PID with one byte each.
"""

import os
import signal
from contextlib import suppress

SCANS_MAX = 20  # processes of another user cannot be stopped, and may keep starting new ones


def _read_status(pid: int) -> list[bytes]:
    """Returns the fields of /proc/PID/stat that follow the program's name, or none if they are not available."""
    with suppress(OSError), open(f"/proc/{pid}/stat", "rb") as stat:
        return stat.read().rpartition(b")")[2].split()
    return []


def _read_start_time(pid: int) -> bytes | None:
    return fields[19] if (fields := _read_status(pid)) else None


def _stop_descendants(pids: set[int]) -> bool:
    """Adds the group's members and all descendants to `pids`, and stops them all. Returns whether it added any."""
    previous_count = len(pids)
    other_pids = {int(name) for name in os.listdir("/proc") if name.isdigit()} - pids - {os.getpid()}
    # The parent, group and session of each process. They are read first, because stopping a process can end it: a group
    # with a stopped member receives SIGHUP when it becomes an orphan.
    relatives = {pid: set(map(int, _read_status(pid)[1:4])) for pid in other_pids}
    while new_pids := {pid for pid in other_pids - pids if os.getpid() in relatives[pid] or relatives[pid] & pids}:
        pids |= new_pids
    for pid in pids:
        with suppress(OSError):
            os.kill(pid, signal.SIGSTOP)
    return len(pids) > previous_count


def main() -> None:
    signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    os.write(1, b".")
    if not (message := os.read(0, 32)):
        return
    command_pid = int(message)
    start_time = _read_start_time(command_pid)
    stopped_pids: set[int] = set()  # killing a process at once would hide whose children its children are
    try:
        os.write(1, b".")
        os.read(0, 1)
        # Once its parent has died, the command can be reaped. Its PID can then be reused, unless its group remains.
        if _read_start_time(command_pid) in (start_time, None):
            stopped_pids.add(command_pid)
        _stop_descendants(stopped_pids)  # the command may start a process during this scan, even if it adds none
        for _ in range(SCANS_MAX):
            if not _stop_descendants(stopped_pids):
                break
    finally:
        if command_pid in stopped_pids:
            with suppress(OSError):
                os.killpg(command_pid, signal.SIGKILL)  # a system without /proc cannot be scanned
        for pid in stopped_pids:
            with suppress(OSError):
                os.kill(pid, signal.SIGKILL)
        os.killpg(0, signal.SIGKILL)


if __name__ == "__main__":
    main()

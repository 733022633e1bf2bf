"""A program that joins the process group named on its input, and kills it and its descendants when the input ends.

It runs with only the standard library, and acknowledges its start and the joining with one byte each.
"""

import os
import signal
from contextlib import suppress

SCANS_MAX = 20  # processes of another user cannot be stopped, and may keep starting new ones


def _stop_new_descendants(stopped_pids: set[int]) -> bool:
    """Stops the group's members, and the children and groups of stopped processes. Returns whether it found any."""
    previous_count = len(stopped_pids)
    for pid in sorted({int(name) for name in os.listdir("/proc") if name.isdigit()} - stopped_pids - {os.getpid()}):
        with suppress(OSError, ValueError), open(f"/proc/{pid}/stat", "rb") as stat:
            parent_pid, group_id = map(int, stat.read().rpartition(b")")[2].split()[1:3])
            if group_id == os.getpgrp() or parent_pid in stopped_pids or group_id in stopped_pids:
                stopped_pids.add(pid)
                os.kill(pid, signal.SIGSTOP)
    return len(stopped_pids) > previous_count


def main() -> None:
    signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    os.write(1, b".")
    if not (group_id := os.read(0, 32)):
        return
    os.setpgid(0, int(group_id))
    stopped_pids: set[int] = set()  # killing a process at once would hide whose children its children are
    try:
        os.write(1, b".")
        os.read(0, 1)
        for _ in range(SCANS_MAX):
            if not _stop_new_descendants(stopped_pids):
                break
    finally:
        for pid in stopped_pids:
            with suppress(OSError):
                os.kill(pid, signal.SIGKILL)
        os.killpg(0, signal.SIGKILL)


if __name__ == "__main__":
    main()

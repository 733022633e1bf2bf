"""Keeps a halted node from starting again until its operator has found the cause.

Docker, Kubernetes or a reboot would restart it, and it might then violate its guarantees or halt repeatedly. The node
therefore writes the file `halted` to its data directory, and refuses to start while that file exists. If the cause is
an entry that cannot be applied, it does start, but applies nothing from that entry on (cluster/service/peers/skips.py).
"""

import re
import signal
import threading
from contextlib import suppress
from pathlib import Path
from typing import Final

HALT_FILE: Final = "halted"
FAILED_ENTRY_PATTERN: Final = re.compile(r"\bentry (\d+) can't be applied(?: \(rollback of update (\d+)\))?")
WRITE_TIMEOUT_S: Final = 1.0  # a hanging disk must not keep the process alive


class StaysHalted(Exception):
    """Raised at start if the node has halted itself before, and the file is still there."""


def write_halt_file(directory: str, reason: str) -> None:
    """Records the reason for a halt, for the next start.

    The file is not synced, because a failing sync may be the cause. If it is lost, the node starts as after a kill.
    """

    def write() -> None:
        with suppress(OSError):
            Path(directory, HALT_FILE).write_text(reason, encoding="utf-8")

    writer = threading.Thread(target=write, daemon=True)
    try:
        writer.start()
    except RuntimeError:  # No thread can be started. If the write hangs, SIGALRM ends the process.
        signal.setitimer(signal.ITIMER_REAL, WRITE_TIMEOUT_S)
        write()
        signal.setitimer(signal.ITIMER_REAL, 0)
    else:
        writer.join(WRITE_TIMEOUT_S)


def with_remedy(reason: str) -> str:
    """Appends instructions to the reason for a halt, if the cause is an entry that cannot be applied."""
    match = FAILED_ENTRY_PATTERN.search(reason)
    return reason if match is None else f"{reason}. Start the node again, then run `lastgood skip {match[1]}`"


def require_not_halted(directory: str) -> None:
    """Raises StaysHalted, with the reason and the remedy, if the node has halted itself and must not start."""
    path = Path(directory, HALT_FILE)
    if path.exists():
        reason = path.read_text(encoding="utf-8") or "its log says why"
        if FAILED_ENTRY_PATTERN.search(reason) is None:
            raise StaysHalted(
                f"this node halted itself: {reason}. Find the cause, then delete {path} and start it again"
            )

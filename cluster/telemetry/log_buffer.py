"""Writes log lines on a thread of their own, so that a stalled reader cannot block the node."""

import os
import select
import threading
from collections import deque
from typing import Final

BUFFER_BYTES_MAX: Final = 1 << 20


class LogBuffer:
    """A bounded queue in front of a pipe, socket or terminal. Thread-safe.

    Making the descriptor non-blocking instead would also affect every other process that shares it.
    """

    def __init__(self, descriptor: int) -> None:
        self.dropped_lines = 0
        self._descriptor = descriptor
        self._lines = deque[bytes]()
        self._pending_bytes = 0  # includes the line that is being written
        self._changed = threading.Condition()
        threading.Thread(target=self._run, name="log-writer", daemon=True).start()

    def append(self, line: bytes) -> None:
        """Queues a line, or drops it if the buffer is full."""
        with self._changed:
            if self._pending_bytes + len(line) > BUFFER_BYTES_MAX:
                self.dropped_lines += 1
                return
            self._lines.append(line)
            self._pending_bytes += len(line)
            self._changed.notify_all()

    def drain(self, timeout_s: float) -> None:
        """Waits until all queued lines have been written, or until the timeout."""
        with self._changed:
            self._changed.wait_for(lambda: not self._pending_bytes, timeout_s)

    def _run(self) -> None:
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._lines)
                line = self._lines.popleft()
            is_written = self._write(line)
            with self._changed:
                if not is_written:
                    self.dropped_lines += 1
                self._pending_bytes -= len(line)
                self._changed.notify_all()

    def _write(self, line: bytes) -> bool:
        while line:
            try:
                written_bytes = os.write(self._descriptor, line)
                line = line[written_bytes:]
            except BlockingIOError:  # the parent process has made the descriptor non-blocking
                select.select([], [self._descriptor], [])
            except OSError:
                return False
        return True

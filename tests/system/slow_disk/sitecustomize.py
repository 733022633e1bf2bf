"""Delays the writes of worker threads by `SLOW_DISK_MS` in every Python process with this directory on its path.

This simulates a busy disk. Otherwise, a write reaches the kernel within a fraction of a millisecond, and SIGKILL cannot
distinguish a node that waits for its disk from one that does not. Once the file `SLOW_DISK_HANGS` appears, writes hang
forever in the processes that are already running.
"""

import os
import threading
import time

delay_s = float(os.environ.get("SLOW_DISK_MS", "0")) / 1000
if delay_s:
    pwrite, sign = os.pwrite, os.environ.get("SLOW_DISK_HANGS", "")
    may_hang = not os.path.exists(sign)

    def slow_pwrite(fd, chunk, offset):
        if threading.current_thread() is not threading.main_thread():
            time.sleep(delay_s)
            while may_hang and os.path.exists(sign):
                time.sleep(1)
        return pwrite(fd, chunk, offset)

    os.pwrite = slow_pwrite

    from lastgood_server.wal import kernel_sync

    kernel_sync.try_create_kernel_sync = lambda: None  # the journal is written by a worker thread then

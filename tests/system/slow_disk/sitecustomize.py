"""Loaded by every Python process that has this folder on its path: writes of worker threads take `SLOW_DISK_MS` longer.

What a disk does that is busy. Without it, a write reaches the kernel within a fraction of a millisecond, and SIGKILL
can't tell a node that waits for its disk from one that does not. Once the file `SLOW_DISK_HANGS` appears, the
writes of the processes that run then never end.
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

    kernel_sync.kernel_sync = lambda: None  # the journal is written by a worker thread then

"""Logs what a slow start is waiting for. It needs a thread, because opening the data blocks the event loop."""

import threading
import time
from typing import Final

from lastgood_server.cluster.telemetry.logs import get_log

WARNING_INTERVAL_S: Final = 10.0

log = get_log("cluster.node")


class SlowStartReporter:
    """Warns periodically from its creation until `stop`, naming the path that the node is opening."""

    def __init__(self, data_directory: str) -> None:
        self._path = data_directory
        self._started_s = time.monotonic()
        self._stopped = threading.Event()
        threading.Thread(target=self._run, name="slow-start", daemon=True).start()

    def on_opening(self, path: str) -> None:
        self._path = path

    def stop(self) -> None:
        self._stopped.set()

    def _run(self) -> None:
        while not self._stopped.wait(WARNING_INTERVAL_S):
            log.warning("node.slow_start", waits_for=self._path, seconds=round(time.monotonic() - self._started_s))

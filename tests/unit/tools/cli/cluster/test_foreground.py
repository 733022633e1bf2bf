"""`lastgood up` in the foreground stops its nodes whenever the signal arrives."""

import threading
from unittest.mock import Mock

from lastgood_server.tools.cli.cluster.local import _run_in_foreground


def test_waiting_never_takes_the_lock_that_the_signal_handler_needs():
    cluster = Mock(ids=["n1"])
    stop_requested = threading.Event()
    stop_requested.set()
    waiter = threading.Thread(target=_run_in_foreground, args=([cluster], stop_requested))
    with stop_requested._cond:
        waiter.start()
        waiter.join(10)
        cluster.stop.assert_called_once_with()

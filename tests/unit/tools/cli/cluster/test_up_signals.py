"""The signals that end `lastgood up`."""

import signal

import pytest

from lastgood_server.tools.cli.cluster.local import _install_stop_handlers


@pytest.mark.parametrize("nohup", [False, True])
def test_a_closed_terminal_stops_the_nodes_except_under_nohup(nohup: bool) -> None:
    before = {number: signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)}
    try:
        signal.signal(signal.SIGHUP, signal.SIG_IGN if nohup else signal.SIG_DFL)
        stop = _install_stop_handlers()
        signal.raise_signal(signal.SIGHUP)
        assert stop.is_set() != nohup
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)

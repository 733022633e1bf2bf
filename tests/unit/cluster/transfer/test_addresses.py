"""Where the bulk port listens, and how it is reached."""

from __future__ import annotations

import socket

import pytest

from lastgood_server.cluster.transfer.wire import REAL_SOCKETS

SIX = socket.has_dualstack_ipv6()


def reach(listener: socket.socket, host: str) -> None:
    address = (host, listener.getsockname()[1])
    REAL_SOCKETS.connect(address, timeout_s=5).close()
    listener.accept()[0].close()


@pytest.mark.parametrize(
    "host", ["127.0.0.1", "localhost", pytest.param("::1", marks=pytest.mark.skipif(not SIX, reason="no IPv6"))]
)
def test_all_addresses_of_both_families(host: str) -> None:
    with REAL_SOCKETS.listen(("::", 0)) as listener:
        reach(listener, host)


def test_an_address_of_a_name_that_nobody_listens_on_is_passed_by() -> None:
    """`localhost` has one or two, in some order."""
    for listens in {place[0] for *_, place in socket.getaddrinfo("localhost", 0, type=socket.SOCK_STREAM)}:
        with REAL_SOCKETS.listen((listens, 0)) as listener:
            reach(listener, "localhost")


def test_what_can_t_be_reached_says_why() -> None:
    with REAL_SOCKETS.listen(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
    with pytest.raises(ConnectionRefusedError):
        REAL_SOCKETS.connect(("127.0.0.1", port), timeout_s=5)
    with pytest.raises(socket.gaierror):
        REAL_SOCKETS.connect(("no-such-host.invalid", port), timeout_s=5)

"""The bulk port listens on IPv4 and IPv6, and is reached through any address of a host name."""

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
def test_wildcard_listener_accepts_ipv4_and_ipv6(host: str) -> None:
    with REAL_SOCKETS.listen(("::", 0)) as listener:
        reach(listener, host)


def test_connect_skips_addresses_without_a_listener() -> None:
    """`localhost` has one or two, in some order."""
    for listens in {place[0] for *_, place in socket.getaddrinfo("localhost", 0, type=socket.SOCK_STREAM)}:
        with REAL_SOCKETS.listen((listens, 0)) as listener:
            reach(listener, "localhost")


def test_failed_connect_raises_the_underlying_error() -> None:
    with REAL_SOCKETS.listen(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
    with pytest.raises(ConnectionRefusedError):
        REAL_SOCKETS.connect(("127.0.0.1", port), timeout_s=5)
    with pytest.raises(socket.gaierror):
        REAL_SOCKETS.connect(("no-such-host.invalid", port), timeout_s=5)

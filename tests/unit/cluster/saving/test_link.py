"""A connection of a save is closed even if its request was cancelled, and nothing refers to it any more."""

import socket
from types import SimpleNamespace

from lastgood_server.cluster.saving import link
from lastgood_server.cluster.transfer.settings import PeerAddress


def test_abandoned_link_closes_its_connection():
    with socket.socket() as connected:
        connection = SimpleNamespace(send=lambda frame: None, release=connected.close)
        query_link = link.QueryLink(PeerAddress("n1", "127.0.0.1", 1), None)
        query_link._connection = connection
        del query_link
        assert connected.fileno() == -1

"""Replaces the system's lookups of names that end in `.test`, so that a test decides when and how each one ends."""

import socket
import threading
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from unittest.mock import patch

from lastgood.connection import lookups


class NameServer:
    def __init__(self) -> None:
        self.ips: dict[str, list[str]] = {}  # by name; other names do not exist
        self.slow_names: set[str] = set()  # their lookups wait for `recovered`
        self.recovered = threading.Event()
        self.query_counts = Counter[str]()
        self._system_getaddrinfo = socket.getaddrinfo

    def getaddrinfo(self, host: Any, *args: Any, **options: Any) -> list[Any]:
        if not str(host).endswith(".test"):
            return self._system_getaddrinfo(host, *args, **options)
        self.query_counts[host] += 1
        if host in self.slow_names:
            self.recovered.wait()
        if host not in self.ips:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return [info for ip in self.ips[host] for info in self._system_getaddrinfo(ip, *args, **options)]


@contextmanager
def name_server() -> Iterator[NameServer]:
    server = NameServer()
    with patch("socket.getaddrinfo", server.getaddrinfo), patch.dict(lookups._latest_lookups, clear=True):
        try:
            yield server
        finally:
            server.recovered.set()

"""T7 and T8 on Redis: an empty replica follows a full master; then the same with its link cut half way."""

import os
import shutil
import socket
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from benchmarks.harness import MIB, scratch
from benchmarks.transfer.cutproxy import HOST, CutProxy
from benchmarks.transfer.measures import TIMEOUT_S, Results, cut_half_way
from lastgood_server.tools.local import free_ports

VALUE_BYTES = 16384
BATCH = 64
KINDS = {"": "yes", "_uncompressed": "no"}  # of the figure's name, and what rdbcompression is for it


def missing() -> str:
    return "" if shutil.which("redis-server") else "redis-server not on the PATH"


class Client:
    """One command at a time. Raises OSError, and RuntimeError for an error that the server says."""

    def __init__(self, port: int) -> None:
        self._socket = socket.create_connection((HOST, port), timeout=TIMEOUT_S)
        self._stream = self._socket.makefile("rb")

    def send(self, *words: bytes) -> None:
        self._socket.sendall(b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%b\r\n" % (len(word), word) for word in words))

    def answer(self) -> bytes:
        line = self._stream.readline().rstrip(b"\r\n")
        if not line or line.startswith(b"-"):
            raise RuntimeError(f"redis: {line.decode()}")
        if not line.startswith(b"$"):
            return line[1:]
        return self._stream.read(int(line[1:]) + 2)[:-2]

    def call(self, *words: bytes) -> bytes:
        self.send(*words)
        return self.answer()

    def close(self) -> None:
        self._stream.close()
        self._socket.close()


@contextmanager
def server(root: Path, name: str, *options: str) -> Iterator[tuple[int, Client]]:
    folder, port = root / name, free_ports(1)[0]
    folder.mkdir()
    command = ["redis-server", "--port", str(port), "--bind", HOST, "--dir", str(folder), "--daemonize", "no"]
    process = subprocess.Popen([*command, "--save", "", "--logfile", str(folder / "log"), *options])
    client = None
    try:
        deadline = time.monotonic() + 20
        while client is None and time.monotonic() < deadline:
            with suppress(OSError):
                client = Client(port)
            time.sleep(0.05)
        if client is None:
            raise TimeoutError("redis-server does not listen")
        yield port, client
    finally:
        if client is not None:
            client.close()
        process.terminate()
        process.wait(timeout=30)
        shutil.rmtree(folder, ignore_errors=True)


@contextmanager
def _master(folder: str | None, size_mib: int, compression: str) -> Iterator[tuple[Path, int, Client]]:
    options = ("--rdbcompression", compression, "--repl-diskless-sync", "yes", "--repl-diskless-sync-delay", "0")
    with scratch(folder) as root, server(Path(root), "master", *options) as (port, client):
        for first in range(0, size_mib * MIB // VALUE_BYTES, BATCH):
            for number in range(first, first + BATCH):
                client.send(b"SET", b"f:%08d" % number, os.urandom(VALUE_BYTES))
            for _ in range(BATCH):
                client.answer()
        yield Path(root), port, client


def _sync(root: Path, port: int, keys: bytes) -> float:
    """Seconds until an empty replica has everything. Raises TimeoutError."""
    with server(root, "replica") as (_, replica):
        started = time.perf_counter()
        replica.call(b"REPLICAOF", HOST.encode(), b"%d" % port)
        while time.perf_counter() - started < TIMEOUT_S:
            with suppress(RuntimeError):  # LOADING
                up = b"master_link_status:up" in replica.call(b"INFO", b"replication")
                if up and replica.call(b"DBSIZE") == keys:
                    return time.perf_counter() - started
            time.sleep(0.01)
    raise TimeoutError(f"redis did not synchronise in {TIMEOUT_S:.0f} s")


def rejoin(results: Results, folder: str | None, size_mib: int) -> None:
    """Prints `rejoin_redis_…`, as it comes and without compression."""
    if lacking := missing():
        results.note(f"redis: {lacking}; skipped")
        return
    for kind, compression in KINDS.items():
        with _master(folder, size_mib, compression) as (root, port, client):
            keys = client.call(b"DBSIZE")
            rates = [size_mib * MIB / 1e6 / _sync(root, port, keys) for _ in range(results.runs)]
        results.add(f"rejoin_redis{kind}_{size_mib}MiB_rate", rates, "MB/s")


def cut(results: Results, folder: str | None, size_mib: int) -> None:
    """Prints `cut_redis_…`: bytes that went over the link of the replica, uncut and cut once half way."""
    if missing():
        return
    with _master(folder, size_mib, "no") as (root, port, client), CutProxy(port) as proxy:
        keys, name = client.call(b"DBSIZE"), f"cut_redis_{size_mib}MiB"
        cut_half_way(results, name, proxy, size_mib * MIB, lambda: _sync(root, proxy.port, keys))

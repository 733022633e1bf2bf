"""The operating system services that a node receives at startup: disk, clocks, randomness, threads and sockets.

`real_system` provides those of the actual machine. The cluster simulation substitutes its own
(`chaos.sim.cluster.system`), so that it can run the same node code.
"""

import random
import sqlite3
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from lastgood_server.cluster.api.server import ApiRunner, serve
from lastgood_server.cluster.dialler import Connect, connect
from lastgood_server.cluster.service.peers.forward import DialStream
from lastgood_server.cluster.service.peers.reachability import AddressProbe, probe_address
from lastgood_server.cluster.service.rollback.searches import SearchSandbox, real_sandbox
from lastgood_server.cluster.storage.directory_lock import DirectoryLock
from lastgood_server.cluster.storage.node_storage import StorageSystem
from lastgood_server.cluster.threads import REAL_THREADS, Threads
from lastgood_server.cluster.transfer.wire import REAL_SOCKETS, Sockets
from lastgood_server.node.archive.offline import OpenReadOnly, open_read_only
from lastgood_server.node.checkpoint.probe import open_probed
from lastgood_server.wal.disk import RealDisk
from lastgood_server.wal.running_syncs import RunningSync, oldest_sync, syncing


@dataclass(frozen=True, kw_only=True)
class System(StorageSystem):
    """All operating system services that a node uses, in addition to those for its storage."""

    wall_ms: Callable[[], int]  # Unix time, for display and for measuring downtime
    rng: random.Random  # generates timeouts, IDs and the process's secret
    session_rng: random.Random  # generates only session IDs
    threads: Threads
    sockets: Sockets
    connect: Connect  # opens a Raft connection
    lock_folder: Callable[[str], DirectoryLock]  # locks the data directory
    dial_stream: DialStream | None  # connects to another node; None uses a WebSocket that authenticates as a member
    serve: Callable[..., Awaitable[ApiRunner]]  # starts the HTTP server
    probe_address: AddressProbe | None = None  # None disables the probing of other members' addresses
    search_sandbox: Callable[[], SearchSandbox] = real_sandbox
    open_sqlite: Callable[[str], sqlite3.Connection] = sqlite3.connect  # opens a database file on `disk`
    open_sqlite_read_only: OpenReadOnly = open_read_only
    work_s: Callable[[], float] = time.thread_time  # the CPU time of the calling thread
    oldest_sync: Callable[[], RunningSync | None] = lambda: None  # the longest-running sync of any thread


class _SyncRecordingConnection(sqlite3.Connection):
    """Records each commit as a running sync."""

    def __init__(self, path: str) -> None:
        super().__init__(path)
        self._path = path

    def commit(self) -> None:
        with syncing(self._path):
            super().commit()


def wall_ms() -> int:
    """Returns the wall clock in milliseconds."""
    return time.time_ns() // 1_000_000


def real_system() -> System:
    return System(
        disk=RealDisk(),
        now=time.monotonic,
        work_ms=lambda: time.monotonic() * 1000,
        wall_ms=wall_ms,
        rng=random.SystemRandom(),
        session_rng=random.SystemRandom(),
        threads=REAL_THREADS,
        sockets=REAL_SOCKETS,
        connect=connect,
        lock_folder=DirectoryLock.take,
        open_store=open_probed,
        dial_stream=None,
        serve=serve,
        heap_options={},
        probe_address=probe_address,
        open_sqlite=_SyncRecordingConnection,
        oldest_sync=oldest_sync,
    )

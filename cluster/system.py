"""Operating system of a node in one value, given at start: disk, clocks, randomness, threads, sockets.

`real_system` is the machine that the process runs on. The simulation of whole nodes gives another one
(`chaos.sim.cluster.system`), so that the same runtime runs there.
"""

from __future__ import annotations

import random
import sqlite3
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from lastgood_server.cluster.api.server import ApiRunner, serve
from lastgood_server.cluster.service.peers.forward import DialStream
from lastgood_server.cluster.service.peers.reachability import Knock, knock
from lastgood_server.cluster.service.rollback.searches import SearchSandbox, real_sandbox
from lastgood_server.cluster.storage.folder_lock import DataLock
from lastgood_server.cluster.storage.node_storage import StorageSystem
from lastgood_server.cluster.threads import REAL_THREADS, Threads
from lastgood_server.cluster.transfer.wire import REAL_SOCKETS, Sockets
from lastgood_server.node.checkpoint.probe import open_probed
from lastgood_server.wal.disk import RealDisk


@dataclass(frozen=True, kw_only=True)
class System(StorageSystem):
    """Operating system as a node uses it. `wall_ms`: for display and downtime. `rng` draws times, ids and the secret
    of the process. `dial_stream` None: WebSockets to other nodes, with proof that this node is a member."""

    wall_ms: Callable[[], int]
    rng: random.Random
    session_rng: random.Random  # draws only the ids of sessions
    threads: Threads
    sockets: Sockets
    lock_folder: Callable[[str], DataLock]
    dial_stream: DialStream | None
    serve: Callable[..., Awaitable[ApiRunner]]
    knock: Knock | None = None  # None: the addresses of other members are not tried
    search_sandbox: Callable[[], SearchSandbox] = real_sandbox
    open_sqlite: Callable[[str], sqlite3.Connection] = sqlite3.connect  # a file of `disk`
    work_s: Callable[[], float] = time.thread_time  # processor time of the calling thread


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
        lock_folder=DataLock.take,
        open_store=open_probed,
        dial_stream=None,
        serve=serve,
        heap_options={},
        knock=knock,
    )

"""Operating system of a simulated process: the counterpart of `cluster.system.real_system`."""

from __future__ import annotations

import asyncio
import random
import ssl
from collections.abc import Callable
from contextlib import closing
from functools import partial
from typing import TYPE_CHECKING, Any

from lastgood_server.chaos.sim.cluster.life import Life
from lastgood_server.chaos.sim.cluster.loop import NodeLoop
from lastgood_server.chaos.sim.cluster.network import Address, SimNetwork
from lastgood_server.chaos.sim.cluster.sockets import SimSockets
from lastgood_server.chaos.sim.cluster.sqlite import SimConnection
from lastgood_server.chaos.sim.cluster.store import SimCheckpointStore
from lastgood_server.chaos.sim.cluster.streams import SimApi, SimDialler
from lastgood_server.chaos.sim.cluster.threads import SimThreads
from lastgood_server.cluster.sandbox import last_good
from lastgood_server.cluster.sandbox.process import attempt
from lastgood_server.cluster.sandbox.tasks import Task
from lastgood_server.cluster.system import System

if TYPE_CHECKING:
    from lastgood_server.chaos.sim.cluster.scenario import Scenario
    from lastgood_server.chaos.sim.disk import SimDisk


class NoLock:
    """A simulated folder has one process at a time."""

    def release(self) -> None:
        return None


class InProcess:
    """Examines states at once, in place of a sandboxed process."""

    async def do(self, task: Task) -> bytes:
        return attempt(last_good.do, task).result()

    def start(self) -> None:
        return None

    def close(self) -> None:
        return None


def sim_system(
    *,
    scenario: Scenario,
    life: Life,
    loop: NodeLoop,
    network: SimNetwork,
    threads: SimThreads,
    disk: SimDisk,
    rng: random.Random,
    wall_ms: Callable[[], int],
) -> System:
    """Of one life of a process."""
    clock, looks = life.clock, [0]

    def work_ms() -> float:
        looks[0] += 1
        return clock.monotonic() * 1000 + looks[0] * scenario.look_ms

    def open_store(folder: str, tables: Any, **options: Any) -> SimCheckpointStore:
        return SimCheckpointStore(disk, folder, tables, **options)

    async def serve(
        service: Any, *, listen: tuple[str, int], metrics: Any, access: Any, outbox: Any, **options: Any
    ) -> SimApi:
        return SimApi(network, loop, service, listen, metrics, access, outbox)

    async def connect(
        protocol: asyncio.Protocol, address: Address, *, tls: ssl.SSLContext | None, timeout_s: float
    ) -> asyncio.BaseTransport:
        transport: asyncio.BaseTransport
        async with asyncio.timeout(timeout_s):
            transport, _ = await loop.create_connection(lambda: protocol, *address)
        return transport

    return System(
        open_sqlite=partial(SimConnection, disk),
        open_sqlite_read_only=lambda path: closing(SimConnection(disk, str(path))),
        work_s=lambda: 0.0,
        search_sandbox=InProcess,
        disk=disk,
        now=clock.monotonic,
        work_ms=work_ms,
        wall_ms=wall_ms,
        rng=rng,
        session_rng=random.Random(hash(rng.getstate()[1])),  # seeded without a draw, which would shift all others
        threads=threads,
        sockets=SimSockets(threads, network, life),
        connect=connect,
        lock_folder=lambda folder: NoLock(),
        open_store=open_store,
        dial_stream=SimDialler(network, loop),
        serve=serve,
        heap_options={"extent_bytes": scenario.heap_step_bytes, "address_bytes": 64 << 20},
    )

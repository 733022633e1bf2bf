"""T7 and T8 on etcd: a member is removed, wiped, added and started; then the same with its link cut half way.

Timed from the start of the process until the received snapshot lies at its place (`member/snap/db`).
"""

import asyncio
import itertools
import os
import shutil
import time

import uvloop

from benchmarks.etcd_nodes import NAMES, EtcdNodes, missing
from benchmarks.grpc_load import Connection, load, message
from benchmarks.harness import MIB
from benchmarks.transfer.cutproxy import CutProxy
from benchmarks.transfer.measures import CALM_S, SETTLE_S, SLOTS, TIMEOUT_S, WRITERS, Results, Writes, cut_half_way

PUT = "/etcdserverpb.KV/Put"
VALUE_BYTES = 16384
CLIENTS = 32
SLICE_S = 2.0
# So few entries are kept that a new member gets a snapshot.
OPTIONS = ("--snapshot-count", "1000", "--quota-backend-bytes", str(8 << 30))
AFTER_S = 1.0
ADD_S = 30.0  # refused until all members have been connected for five seconds


def rejoin(results: Results, folder: str | None, size_mib: int) -> None:
    """Prints `rejoin_etcd_…`: alone, and beside as many writing clients as lastgood has."""
    if lacking := missing():
        results.note(f"etcd: {lacking}; skipped")
        return
    rates, beside, without, during = [], [], [], []
    with EtcdNodes(folder, options=OPTIONS) as nodes:
        fill_etcd(nodes, size_mib)
        for _ in range(results.runs):
            leader = nodes.leader()
            size = nodes.statuses()[leader]["dbSize"]
            rates.append(size / 1e6 / _wipe_and_rejoin(nodes, leader, (leader + 1) % 3, size))
            with EtcdWrites(nodes.client[nodes.leader()]) as writes:
                begun = time.perf_counter()
                time.sleep(CALM_S)
                calm_until = time.perf_counter()
                took = _wipe_and_rejoin(nodes, leader, (leader + 2) % 3, size)
                ended = time.perf_counter() - AFTER_S
            without.append(writes.p99_ms(begun + SETTLE_S, calm_until))
            during.append(writes.p99_ms(ended - took, ended))
            beside.append(size / 1e6 / took)
            if writes.errors:
                results.note(f"rejoin_etcd: {writes.errors} writes failed beside the snapshot")
    name = f"rejoin_etcd_{size_mib}MiB"
    results.add(f"{name}_rate", rates, "MB/s")
    results.add(f"{name}_rate_beside_writes", beside, "MB/s")
    results.add(f"{name}_write_p99_without", without, "ms")
    results.add(f"{name}_write_p99_during", during, "ms")
    results.ratio(f"{name}_write_p99_ratio", f"{name}_write_p99_during", f"{name}_write_p99_without")


class EtcdWrites(Writes):
    """`Writes` for etcd. `where` is the leader's port. The results are known only at the end."""

    async def _run(self) -> None:
        loop, numbers, ended = asyncio.get_running_loop(), itertools.count(), asyncio.Semaphore(0)

        def put() -> bytes:
            return message(b"beside/%03d" % (next(numbers) % SLOTS), os.urandom(256))

        def connection() -> Connection:
            return Connection(PUT, put, float("inf"), ended.release)

        made = [(await loop.create_connection(connection, "127.0.0.1", self.where))[1] for _ in range(WRITERS)]
        while not self._stop.is_set():
            await asyncio.sleep(0.02)
        for one in made:
            one.stop()
        for _ in made:
            await asyncio.wait_for(ended.acquire(), timeout=20)
        self.done = [row for one in made for row in zip(one.ended_at, one.times, strict=True)]
        self.errors = sum(one.errors for one in made)


def cut(results: Results, folder: str | None, size_mib: int) -> None:
    """Prints `cut_etcd_…`: bytes that went over the link of the new member, uncut and cut once half way."""
    if missing():
        return
    nodes = EtcdNodes(folder, options=OPTIONS)
    with CutProxy(nodes.peer[2]) as proxy:
        nodes.advertised[2] = proxy.port
        with nodes:
            if nodes.leader() == 2:
                heir = nodes.statuses()[0]["header"]["member_id"]
                nodes.ctl(2, "move-leader", f"{heir:x}")
                time.sleep(1)
            fill_etcd(nodes, size_mib)
            size, name = nodes.statuses()[nodes.leader()]["dbSize"], f"cut_etcd_{size_mib}MiB"
            cut_half_way(results, name, proxy, size, lambda: _wipe_and_rejoin(nodes, nodes.leader(), 2, size))


def fill_etcd(nodes: EtcdNodes, size_mib: int) -> None:
    """Values of 16 KiB that no compression helps with."""
    count, numbers, base = size_mib * MIB // VALUE_BYTES, itertools.count(), os.urandom(VALUE_BYTES)
    made = 0

    def put() -> bytes:
        nonlocal made
        made += 1
        return message(b"fill/%08d" % (next(numbers) % count), os.urandom(16) + base[16:])

    while made < count:
        uvloop.run(load(nodes.client[nodes.leader()], CLIENTS, SLICE_S, PUT, put))
    time.sleep(2)


def _wipe_and_rejoin(nodes: EtcdNodes, leader: int, victim: int, size: int) -> float:
    """Seconds until the snapshot is there. Raises TimeoutError."""
    member = nodes.statuses()[victim]["header"]["member_id"]
    nodes.kill(victim)
    shutil.rmtree(nodes.root / NAMES[victim])
    nodes.ctl(leader, "member", "remove", f"{member:x}")
    deadline = time.monotonic() + ADD_S
    while nodes.ctl(
        leader, "member", "add", NAMES[victim], f"--peer-urls=http://127.0.0.1:{nodes.advertised[victim]}"
    ).returncode:
        if time.monotonic() > deadline:
            raise TimeoutError(f"etcd took no new member in {ADD_S:.0f} s")
        time.sleep(0.5)
    time.sleep(1)
    started = time.perf_counter()
    nodes.start(victim, state="existing")
    there = nodes.root / NAMES[victim] / "member" / "snap" / "db"
    while time.perf_counter() - started < TIMEOUT_S:
        if there.exists() and there.stat().st_size >= 0.9 * size:
            took = time.perf_counter() - started
            time.sleep(AFTER_S)
            return took
        time.sleep(0.005)
    raise TimeoutError(f"etcd installed no snapshot in {TIMEOUT_S:.0f} s")

"""Compares a snapshot transfer with plain TCP on a 10 Mbit/s link that loses 5% of its packets.

Runs inside its own namespaces: `python -m tests.root.slow_link NAME [MIB]`. The receiver has only this link, because it
is permanently partitioned from the third node.
"""

import asyncio
import json
import random
import subprocess
import sys
import tempfile
import time
import urllib.request
from contextlib import contextmanager
from pathlib import Path
from urllib.error import HTTPError

import lastgood
from lastgood_server.chaos.machines.namespaces import set_up_namespaces
from lastgood_server.chaos.machines.netns import NamespaceFabric
from lastgood_server.chaos.scenarios.base import SMALL_SETTINGS
from lastgood_server.tools.local import LocalCluster
from lastgood_server.tools.probe import cluster_view

MIB = 1 << 20
RATE = 1_250_000  # bytes/s
LOSSY = {"rate": RATE, "loss": 0.05}
FAR = {"rate": RATE, "loss": 0.05, "delay_ms": 20}
DEEP = {"rate": RATE}  # a queue of 0.4 s, as the switch has it, and no loss but for that
RAW_S = 6.0
SOURCE = """
import os, socket, sys
door = socket.create_server(("0.0.0.0", 9000))
print("ready", flush=True)
sock, some = door.accept()[0], os.urandom(1 << 16)
sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, sys.argv[1].encode())
try:
    while True:
        sock.sendall(some)
except OSError:
    pass
"""
BEAT_S = 0.05  # as often as heartbeats
BEATS = """
import socket, sys, time
out = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
while True:
    out.sendto(str(time.monotonic()).encode(), (sys.argv[1], 9001))
    time.sleep(float(sys.argv[2]))
"""
HEARD = """
import socket, sys, time
got, delays = socket.socket(socket.AF_INET, socket.SOCK_DGRAM), []
got.bind(("0.0.0.0", 9001))
got.settimeout(0.2)
print("ready", flush=True)
until = time.monotonic() + float(sys.argv[1])
while time.monotonic() < until:
    try:
        sent = float(got.recv(64))
    except TimeoutError:
        continue
    delays.append(time.monotonic() - sent)
    print(sent, delays[-1], flush=True)
"""
DRAIN = """
import socket, sys, time
sock, got, until = socket.create_connection((sys.argv[1], 9000)), 0, time.monotonic() + float(sys.argv[2])
sock.settimeout(5)
while time.monotonic() < until:
    got += len(sock.recv(1 << 16))
print(got / float(sys.argv[2]))
"""


def raw_tcp(fabric, src, dst, control):
    """Bytes per second that one plain connection brings from `src` to `dst`."""
    command = fabric.command_of(src, [sys.executable, "-S", "-c", SOURCE, control])
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as source:
        try:
            assert source.stdout.readline() == "ready\n"
            drain = fabric.command_of(dst, [sys.executable, "-S", "-c", DRAIN, fabric.host_of(src), str(RAW_S)])
            return float(subprocess.run(drain, capture_output=True, text=True, check=True).stdout)
        finally:
            source.kill()


class Beats:
    """Small datagrams from one node to another, as often as heartbeats: how late they are, as the queues of the link
    make them. Lost ones do not count."""

    def __init__(self, fabric, src, dst):
        self._heard = subprocess.Popen(
            fabric.command_of(dst, [sys.executable, "-S", "-c", HEARD, "600"]), stdout=subprocess.PIPE, text=True
        )
        assert self._heard.stdout.readline() == "ready\n"
        command = [sys.executable, "-S", "-c", BEATS, fabric.host_of(dst), str(BEAT_S)]
        self._out = subprocess.Popen(fabric.command_of(src, command))

    def delays_ms(self, began, ended):
        """Ends it. Sorted, of those that were sent between these times."""
        for process in (self._out, self._heard):
            process.kill()
        lines = [line.split() for line in self._heard.communicate()[0].splitlines() if line.count(" ") == 1]
        self._out.wait()
        return sorted(float(delay) * 1000 for sent, delay in lines if began <= float(sent) <= ended)


def shape(fabric, one, other, **rule):
    fabric.shape(one, other, **rule)
    fabric.shape(other, one, **rule)


def game_like(rng, nbytes):
    """Bytes that pack as the state of a game does: records with many equal fields, no two pages alike."""
    fields = [b"\0\0\0\0\0\0\0\0", b"\x01\0\0\0\0\0\0\0", b"position"]
    return b"".join(rng.choice(fields) if rng.random() < 0.85 else rng.randbytes(8) for _ in range(nbytes // 8))


class World:
    def __init__(self, cluster, fabric):
        self.cluster, self.fabric = cluster, fabric
        self.victim = ""
        self.leader = ""

    def transfer(self):
        """The newest incoming transfer of the victim, as HTTP shows it; None if there is none."""
        url = f"{self.cluster.node(self.victim).http}/v1/transfers"
        try:
            with urllib.request.urlopen(url, timeout=5) as answer:
                rows = [row for row in json.load(answer) if row["direction"] == "in"]
        except HTTPError as error:
            error.close()
            return None
        except OSError:
            return None
        return rows[0] if rows else None

    def view(self):
        return cluster_view(self.cluster.node(self.leader).http, timeout_s=5)

    async def fill(self, count, make, link):
        """The victim is away until it must install `count` bytes."""
        self.leader = self.cluster.leader()
        self.victim, third = [node_id for node_id in self.cluster.ids if node_id != self.leader]
        self.fabric.isolate(self.victim)
        async with lastgood.connect([self.cluster.node(self.leader).http]) as store:
            space = await store.space("big", create=True)
            rng = random.Random(1)
            for offset in range(0, count, MIB):
                await space.write(offset, make(rng, MIB))
        shape(self.fabric, self.leader, self.victim, **link)
        self.fabric.heal()
        self.fabric.cut_pairs([(third, self.victim), (self.victim, third)])

    async def install(self, within_s):
        """(seconds from the first page to the last, the row at the end, all rows seen)."""
        began, rows, until = None, [], time.monotonic() + within_s
        async with lastgood.connect([self.cluster.node(self.leader).http]) as store:
            space = await store.space("small", create=True)
            while time.monotonic() < until:
                await space.write(0, b"meanwhile")
                row = await asyncio.to_thread(self.transfer)
                if row is not None:
                    rows.append(row)
                    if began is None and row["done_bytes"] > 0:
                        began = time.monotonic(), row["done_bytes"], row["wire_bytes"]
                    if row["state"] == "done" or (row["total_bytes"] and row["done_bytes"] == row["total_bytes"]):
                        return began, time.monotonic(), rows
                await asyncio.sleep(0.05)
        raise AssertionError(f"not installed in {within_s} s: {rows[-1:]}")


@contextmanager
def world(link):
    with tempfile.TemporaryDirectory(prefix="lastgood-slow-") as name, NamespaceFabric(3, seed=1) as fabric:
        fabric.start()
        cluster = LocalCluster.create(
            Path(name),
            settings={**SMALL_SETTINGS, "insecure": True},
            peers_of=fabric.peers_of,
            host_of=fabric.host_of,
            launch=lambda node_id, command, environ: (fabric.command_of(node_id, command), environ),
        )
        shape(fabric, "n1", "n2", **link)
        raw = raw_tcp(fabric, "n1", "n2", "cubic"), raw_tcp(fabric, "n1", "n2", "bbr")
        fabric.clear()
        try:
            cluster.start()
            cluster.wait_ready()
            yield World(cluster, fabric), raw
        finally:
            cluster.stop(grace_s=5)
            if "-v" in sys.argv:
                for node_id in cluster.ids:
                    print(node_id, cluster.log_tail(node_id))


def measure(mib, make, link=LOSSY):
    with world(link) as (here, raw):
        asyncio.run(here.fill(mib * MIB, make, link))
        before = here.view()
        beats = Beats(here.fabric, here.leader, here.victim)
        (began, first, first_wire), ended, rows = asyncio.run(here.install(within_s=mib * MIB / RATE * 2 + 20))
        after = here.view()
        delays = beats.delays_ms(began, ended)
        row, seconds = rows[-1], ended - began
        pages, wire = (row["done_bytes"] - first) / seconds, (row["wire_bytes"] - first_wire) / seconds
        print(f"raw TCP: cubic {raw[0] / RATE:.3f}, bbr {raw[1] / RATE:.3f} of the link")
        print(f"pages: {pages / RATE:.3f} of the link")
        print(f"wire: {wire / RATE:.3f} of the link")
        print(f"seconds: {seconds:.1f}, codec {row['codec']}, {row['resumes']} resumes, {row['resent_bytes']} again")
        print(f"terms: {before['term']} {after['term']}, leaders {before['leader']} {after['leader']}")
        for change in row["link"]["changes"]:
            print(change)
        late = delays[int(0.99 * len(delays))]
        print(f"beats: {len(delays)}, late by p50 {delays[len(delays) // 2]:.0f}, p99 {late:.0f} ms")
        return raw, pages, late, before, after, rows


def random_bytes(rng, nbytes):
    return rng.randbytes(nbytes)


def no_election(before, after):
    assert (before["term"], before["leader"]) == (after["term"], after["leader"]), "no election"


def incompressible(mib=8):
    raw, pages, late, before, after, _ = measure(mib, random_bytes)
    no_election(before, after)
    assert late < 150, f"beats are {late:.0f} ms late"
    assert pages > 0.8 * RATE, f"{pages:.0f} bytes/s of pages on a link of {RATE}, plain TCP has {raw}"


def far(mib=8):
    raw, pages, _, before, after, _ = measure(mib, random_bytes, FAR)
    no_election(before, after)
    assert pages > 0.7 * RATE, f"{pages:.0f} bytes/s of pages on a link of {RATE}, plain TCP has {raw}"


def deep(mib=8):
    """Nothing is lost but where the queue is full: CUBIC alone would keep it full, and beats half a second late."""
    raw, pages, late, before, after, _ = measure(mib, random_bytes, DEEP)
    no_election(before, after)
    assert pages > 0.8 * RATE, f"{pages:.0f} bytes/s of pages on a link of {RATE}, plain TCP has {raw}"
    assert late < 250, f"beats are {late:.0f} ms late"


def packed(mib=32):
    _, pages, _, before, after, rows = measure(mib, game_like)
    no_election(before, after)
    assert pages > 2 * RATE and rows[-1]["codec"] in ("lz4", "zstd"), rows[-1]


if __name__ == "__main__":
    set_up_namespaces()
    globals()[sys.argv[1]](*(int(word) for word in sys.argv[2:3]))

"""A client is 300 ms from a follower, with an uplink of 2 Mbit/s, and the nodes are 150 ms from each other.

Runs inside namespaces of its own. The switch delays packets, so the kernels' acknowledgements are late too.
"""

import itertools
import os
import re
import subprocess
import sys
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path

import lastgood
import lastgood.sqlite
from lastgood_server.chaos.machines.namespaces import set_up_namespaces
from lastgood_server.chaos.machines.netns import NamespaceFabric
from lastgood_server.tools.local import LocalCluster
from tests.compat.releases import LAST, environ_of
from tests.system.contract_client import get, get_json
from tests.waiting import PATIENT, until

CLIENT = "n4"
UPLINK_BYTES_PER_S = 250_000
MIGRATION = """
import asyncio, os, sys, time, lastgood
async def main():
    async with lastgood.connect(sys.argv[1]) as store:
        rooms = await asyncio.gather(*(store.space(f"room-{number}") for number in range(20)))
        async with store.guard(rooms, label="format-2", deadline_s=600):
            await asyncio.gather(*(room.put({"format": 2, "map": os.urandom(40_000).hex()}) for room in rooms))
            print("saved", flush=True)
            sys.stdin.readline()  # blocks the event loop
asyncio.run(main())
"""
UPLOAD = """
import os, sys, lastgood
with lastgood.sync.connect(sys.argv[1]) as store:
    room = store.space("world", create=True)
    world = room.load(default={})
    world["terrain"] = os.urandom(int(sys.argv[2]) // 2).hex()
    room.save(world)
"""
SQL_TRANSACTIONS = """
import contextlib, os, sys, time, lastgood.sqlite
with contextlib.closing(lastgood.sqlite.connect(sys.argv[1], "shop", timeout=60)) as db:
    for nbytes in (10, 10, 10, 1_000_000):
        db.execute("begin immediate")
        time.sleep(0.5)
        db.execute("insert into orders values (?)", (os.urandom(nbytes),))
        db.execute("commit")
"""
CHANGES = """
import os, sys, lastgood
with lastgood.sync.connect(sys.argv[1]) as store:
    for _ in range(2):
        store.space("world").change(lambda state: state.update(terrain=os.urandom(60_000).hex()))
"""


class World:
    def __init__(self, cluster, fabric):
        self.cluster = cluster
        self.fabric = fabric
        self.leader = cluster.leader(timeout_s=30)
        self.follower = next(node_id for node_id in cluster.ids if node_id != self.leader)
        self.leader_url = cluster.node(self.leader).http
        for node_id in cluster.ids:
            fabric.shape(CLIENT, node_id, delay_ms=150, rate=UPLINK_BYTES_PER_S)
            fabric.shape(node_id, CLIENT, delay_ms=150)

    def start_client(self, program, *arguments, release=None):
        command = [sys.executable, "-P", "-c", program, self.cluster.node(self.follower).http, *map(str, arguments)]
        environ = os.environ | (environ_of(release) if release else {})
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        return subprocess.Popen(self.fabric.command_of(CLIENT, command), env=environ, **pipes)

    def start_migration(self):
        with lastgood.sync.connect(self.leader_url) as store:
            for number in range(20):
                store.put(f"room-{number}", {"format": 1})
        client = self.start_client(MIGRATION)
        assert client.stdout.readline() == "saved\n"
        return client

    def stored_format(self):
        """Reads like a new process, which waits for proof that the holder of a guard is alive."""
        with lastgood.sync.connect(self.leader_url) as store:
            return store.space("room-0").load()["format"]

    def sent_bytes(self, sender):
        table = subprocess.check_output(self.fabric.command_of(sender, ["cat", "/proc/net/dev"]), text=True)
        return int(table.split("eth1:")[1].split()[8])


@contextmanager
def world(node_rtt_ms=150):
    with tempfile.TemporaryDirectory() as directory, NamespaceFabric(4, seed=1) as fabric:
        fabric.start()
        cluster = LocalCluster.create(
            Path(directory),
            settings=PATIENT | {"insecure": True, "request_timeout_ms": 30_000},
            peers_of=fabric.peers_of,
            host_of=fabric.host_of,
            launch=lambda node_id, command, environ: (fabric.command_of(node_id, command), environ),
        )
        for source, target in itertools.permutations(cluster.ids, 2):
            fabric.shape(source, target, delay_ms=node_rtt_ms / 2)
        with cluster.up():
            yield World(cluster, fabric)


def live_holder_keeps_its_guard():
    with world() as here, here.start_migration() as client:
        assert [here.stored_format() for _ in range(4)] == [2] * 4
        client.communicate("\n")
        assert client.returncode == 0
        assert here.stored_format() == 2


def lost_holder_loses_its_guard():
    with world() as here:
        with here.start_migration() as client:
            client.kill()
        assert here.stored_format() == 1
        with here.start_migration() as client:
            here.fabric.shape(CLIENT, here.follower, loss=1)
            assert here.stored_format() == 1
            client.kill()


def assert_upload_is_sent_once(here, sender, nbytes, release=None):
    bytes_before = here.sent_bytes(sender)
    with here.start_client(UPLOAD, nbytes, release=release) as client:
        assert client.wait() == 0
    assert nbytes < here.sent_bytes(sender) - bytes_before < 1.8 * nbytes
    until(lambda: len(get(f"{here.leader_url}/v1/spaces/world/state")[1]) > nbytes)


def upload_of_a_released_client_is_sent_once():
    with world() as here:
        assert_upload_is_sent_once(here, CLIENT, 2_000_000, release=LAST)


def upload_longer_than_half_the_timeout_is_sent_once():
    with world() as here:
        assert_upload_is_sent_once(here, CLIENT, 3_900_000)


def forwarded_upload_is_sent_once():
    with world() as here:
        here.fabric.shape(CLIENT, here.follower)
        here.fabric.shape(here.follower, CLIENT)
        here.fabric.shape(here.follower, here.leader, delay_ms=5, rate=UPLINK_BYTES_PER_S)
        assert_upload_is_sent_once(here, here.follower, 2_000_000)


def sqlite_writer_keeps_its_lease(node_rtt_ms=150):
    with world(node_rtt_ms) as here, closing(lastgood.sqlite.connect(here.leader_url, "shop", timeout=60)) as db:
        db.execute("create table orders (content)")
        db.execute("create table visits (number)")
        with here.start_client(SQL_TRANSACTIONS) as client:
            while client.poll() is None:
                db.execute("insert into visits values (1)")
        assert client.returncode == 0
        assert db.execute("select count(*) from orders").fetchall() == [(4,)]


def sqlite_writer_keeps_its_lease_with_close_nodes():
    sqlite_writer_keeps_its_lease(node_rtt_ms=0)


def sqlite_writer_keeps_its_lease_with_distant_nodes():
    sqlite_writer_keeps_its_lease(node_rtt_ms=500)


def change_wins_against_a_busy_writer():
    with world() as here, lastgood.sync.connect(here.leader_url) as store:
        room = store.space("world", create=True)
        room.put({"tick": 0, "terrain": ""})
        with here.start_client(CHANGES) as client:
            while client.poll() is None:
                room.change(lambda state: state.update(tick=state["tick"] + 1))
        assert client.returncode == 0


def leadership_moves_between_distant_nodes():
    def write(number):
        while not is_finished.wait(number / 50):  # The pauses differ, so that some write has always just been proposed.
            store.put(f"room-{number}", {"nonce": os.urandom(8).hex()})

    is_finished = threading.Event()
    with (
        world(node_rtt_ms=500) as here,
        lastgood.sync.connect(here.leader_url) as store,
        ThreadPoolExecutor(20) as pool,
    ):
        writers = [pool.submit(write, number) for number in range(20)]
        try:
            for successor in (here.follower, here.leader, here.follower):
                time.sleep(2)
                status, body = get(f"{here.leader_url}/v1/cluster/leader", {"id": successor})
                assert status == 200, body
        finally:
            is_finished.set()
        for writer in writers:
            writer.result()


def guard_holds_between_distant_nodes():
    with world(node_rtt_ms=500) as here:
        with here.start_migration() as client:
            assert [here.stored_format() for _ in range(2)] == [2] * 2
            here.fabric.shape(CLIENT, here.follower, loss=1)
            assert here.stored_format() == 1
            client.kill()
        # A reason with 16 s would mean that the leader took the holder's node for failed.
        (update,) = get_json(f"{here.leader_url}/v1/updates")
        assert float(re.search(r"for ([0-9.]+) s", update["reason"])[1]) < 5, update


if __name__ == "__main__":
    set_up_namespaces()
    globals()[sys.argv[1]]()

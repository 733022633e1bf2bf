"""Guards whose process dies, stalls or disconnects. Clients never load a state that is about to be rolled back."""

import asyncio
import json
import os
import random
import re
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

import lastgood
from lastgood_server.cluster.service.writing.holders import FAILOVER_S
from lastgood_server.tools.local import LocalCluster
from tests.system import guarded_child
from tests.system.contract_client import Client
from tests.waiting import until

pytestmark = pytest.mark.cluster
NODES = 3

LONG_S = 600.0  # a deadline that nothing here waits for
GOOD = {"gold": 20}
DIES = """
import sys, time, lastgood
with lastgood.sync.connect(sys.argv[1]) as store:
    room = store.space(sys.argv[2])
    over = {"prefix": sys.argv[3]} if sys.argv[3:] else {"spaces": [room]}
    with store.guard(**over, label="v2", deadline_s=600):
        room.put({"gold": -5})
        print("saved", flush=True)
        time.sleep(600)
"""

LEAVES_A_WORKER = """
import multiprocessing, subprocess, sys, time, lastgood, uvloop
url, room, kind = sys.argv[1:]
def start_worker():
    if kind == "not closing descriptors":
        worker = subprocess.Popen([sys.executable, "-c", "import time; time.sleep(600)"], close_fds=False)
    else:
        runs = multiprocessing.get_context("fork").Event()
        worker = multiprocessing.get_context("fork").Process(target=lambda: (runs.set(), time.sleep(600)))
        worker.start()
        runs.wait()  # it can't close what it has inherited before it runs
    print(worker.pid, flush=True)
    time.sleep(600)
async def serve():
    async with lastgood.connect(url) as store:
        space = await store.space(room)
        async with store.guard([space], label="v2", deadline_s=600):
            await space.put({"gold": -5})
            start_worker()
if __name__ == "__main__":
    if kind == "uvloop":
        uvloop.run(serve())
    with lastgood.sync.connect(url) as store:
        space = store.space(room)
        with space.guard("v2", deadline_s=600):
            space.put({"gold": -5})
            start_worker()
"""


class Life:
    """One process of the service from start to kill, and what it said."""

    def __init__(self, cluster: LocalCluster, room: str, seed: int) -> None:
        command = [sys.executable, guarded_child.__file__, ",".join(cluster.endpoints), room, str(seed)]
        self.said: list[tuple[str, int, int]] = []
        self._process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
        self._reader = threading.Thread(target=self._read)
        self._reader.start()

    def _read(self) -> None:
        assert self._process.stdout is not None
        for line in self._process.stdout:
            if line.endswith("\n"):  # else it was killed half way
                self.said.append(tuple(json.loads(line)))

    def begin(self) -> None:
        """Returns when it has loaded its state."""
        while not self.said:
            assert self._process.poll() is None, self._process.communicate()[1]
            time.sleep(0.01)

    def kill(self) -> None:
        """Where it has ended by itself, that is what failed."""
        assert self._process.poll() is None, self._process.communicate()[1]
        self._process.kill()
        self._process.wait()
        self._reader.join()
        self._process.stdout.close()
        self._process.stderr.close()


def check_kills(cluster: LocalCluster, room: str, seed: int, kills: int) -> None:
    """No life begins in a state of an update that went back or is open, and none loses what was good."""
    chance = random.Random(seed)
    best = 0
    states = {0: "confirmed"}  # of updates; before the first one all is good
    with lastgood.sync.connect(cluster.endpoints, timeout_s=60, unreachable_s=60) as store:
        for number in range(kills):
            life = Life(cluster, room, chance.randrange(2**32))
            life.begin()
            states |= {one.id: one.state for one in store.updates(limit=100)}
            what, tick, update = life.said[0]
            assert (what, states[update]) == ("loaded", "confirmed"), f"life {number} began in update {update}"
            assert tick >= best, f"life {number} began at tick {tick}, {best} had been saved for good"
            node = chance.choice(cluster.ids) if chance.random() < 0.3 else None
            time.sleep(chance.uniform(0, 1))
            if node is not None:
                cluster.kill(node)
                time.sleep(chance.uniform(0, 1))
            life.kill()
            if node is not None:
                cluster.restart(node)
            opened = [one.id for one in store.updates(limit=100)]  # one more may be on its way, and stays empty
            store.space(room)  # waits for what the dead one held
            states |= {one.id: one.state for one in store.updates(limit=100)}
            assert "open" not in {states[update] for update in opened}
            best = max([best, *(tick for _, tick, update in life.said if states[update] == "confirmed")])


@pytest.fixture
def room(whole: LocalCluster) -> Iterator[lastgood.sync.Space]:
    with lastgood.sync.connect(whole.endpoints, timeout_s=60, unreachable_s=60) as store:
        yield store.space("room", create=True)


def dead_guard(cluster: LocalCluster, room: str, *prefix: str) -> None:
    """A process that saved BAD under a guard, of all below a prefix if one is given, and was killed there."""
    child = subprocess.Popen(
        [sys.executable, "-c", DIES, ",".join(cluster.endpoints), room, *prefix], stdout=subprocess.PIPE, text=True
    )
    assert child.stdout is not None and child.stdout.readline() == "saved\n"
    child.kill()
    child.communicate()


def test_load_after_a_holder_is_killed_returns_the_good_state(whole: LocalCluster, room: lastgood.sync.Space) -> None:
    room.put(GOOD)
    dead_guard(whole, room.name)
    assert room.load() == GOOD, "a handle that was there before"
    dead_guard(whole, room.name)
    with lastgood.sync.connect(whole.endpoints) as store:
        assert json.loads(json.dumps(store.space(room.name).load())) == GOOD


@pytest.mark.slow
async def test_load_after_a_prefix_guard_holder_is_killed_returns_the_good_state(whole: LocalCluster) -> None:
    """The guard covers more spaces than an update lists individually."""
    async with lastgood.connect(whole.endpoints, timeout_s=60, unreachable_s=60) as store:
        names = [f"player-{number}" for number in range(1_030)]
        players = await asyncio.gather(*(store.space(name, create=True) for name in names))
        await players[7].put(GOOD)
        await asyncio.to_thread(dead_guard, whole, "player-7", "player-")
        assert await players[7].load() == GOOD, "a handle that was there before"
        await asyncio.to_thread(dead_guard, whole, "player-7", "player-")
        assert await (await store.space("player-7")).load() == GOOD


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["fork", "not closing descriptors", "uvloop"])
def test_surviving_child_process_does_not_keep_a_guard_alive(
    whole: LocalCluster, room: lastgood.sync.Space, kind: str, tmp_path: Path
) -> None:
    """A guard belongs to the process that opened it, regardless of what its children inherit."""
    room.put(GOOD)
    (tmp_path / "server.py").write_text(LEAVES_A_WORKER)
    command = [sys.executable, str(tmp_path / "server.py"), ",".join(whole.endpoints), room.name, kind]
    server = subprocess.Popen(command, stdout=subprocess.PIPE, text=True)
    assert server.stdout is not None
    worker = int(server.stdout.readline())
    server.kill()
    server.wait()
    try:
        assert room.load() == GOOD
        os.kill(worker, 0)
    finally:
        os.kill(worker, signal.SIGKILL)
        server.stdout.close()


WRITES = """
import sys, time, lastgood
with lastgood.sync.connect(sys.argv[1], timing=lastgood.Timing(connect_s=30, heartbeat_s=30)) as store:
    print(store.space(sys.argv[2]).write(9000, b"x").lvc, flush=True)
    time.sleep(600)
"""


def test_rollback_reports_active_writers(whole: LocalCluster, room: lastgood.sync.Space) -> None:
    """Writers on every node are reported, but only while they are connected."""
    room.put(GOOD)
    api = Client({node.id: node.http for node in whole.nodes})
    place = f"/v1/spaces/{room.name}"

    def told() -> list[set[int]]:
        """Pids that a rollback names, those of an aborted update, and of a rollback to before that one."""
        update = api.good("POST", f"{place}/updates", {"label": "v2", "deadline_s": 60})["id"]
        aborted = api.good("POST", f"{place}/updates/{update}/abort").get("writers")
        back = api.good("POST", f"{place}/rollback", {"lvc": 1}).get("writers")
        again = api.good("POST", "/v1/rollbacks", {"update": update}).get("writers")
        named = back, aborted, again
        return [{int(pid) for pid in re.findall(r"pid (\d+)", str(one))} - {os.getpid()} for one in named]

    command = [sys.executable, "-c", WRITES]
    clients = [subprocess.Popen([*command, url, room.name], stdout=subprocess.PIPE) for url in whole.endpoints]
    for client in clients:
        assert client.stdout is not None and client.stdout.readline()
    until(lambda: told() == 3 * [{client.pid for client in clients}])
    for client in clients:
        client.kill()
        client.communicate()
    until(lambda: told() == 3 * [set()])


async def test_busy_process_keeps_its_guard(whole: LocalCluster) -> None:
    """The event loop stalls for longer than the holder timeout, but the kernel keeps the connection alive."""
    async with lastgood.connect(whole.endpoints, timeout_s=60, unreachable_s=60) as store:
        room = await store.space("busy", create=True)
        async with room.guard("v2", deadline_s=LONG_S, holder_s=0.5) as update:
            await room.put(GOOD)
            time.sleep(2)  # loads a plugin
        assert update.state == "confirmed" and await room.load() == GOOD


@pytest.mark.slow
def test_update_is_aborted_when_http_heartbeats_stop(started) -> None:
    """Clients in other languages hold an update by sending explicit heartbeats."""
    cluster = started(nodes=3, settings={"request_timeout_ms": 30_000})
    api = Client({node.id: node.http for node in cluster.nodes})
    place = "/v1/spaces/room"
    api.good("PUT", place, {})
    api.good("PUT", f"{place}/state", GOOD)
    asked = {"label": "v2", "deadline_s": LONG_S, "holder": {"id": "go-1", "lost_s": 4.5}}
    opened = api.good("POST", f"{place}/updates", asked)
    assert opened["holder"] == asked["holder"]
    ends = time.monotonic() + 5
    while time.monotonic() < ends:  # each answer takes up to 0.1 s
        assert api.good("POST", f"{place}/updates/{opened['id']}/hold")["state"] == "open"
    assert api.good("GET", f"{place}?holder=go-2")["state"] == "active", "answered while the dead one held it"
    assert api.ask("POST", f"/v1/updates/{opened['id']}/hold").code == "conflict"
    found = api.good("GET", f"/v1/updates/{opened['id']}")
    assert found["state"] == "aborted"
    limits_s = 4.5, 4.5 + FAILOVER_S  # the second applies if a busy machine has stalled one of the nodes
    assert found["reason"] in [f"its holder go-1 was not heard of for {limit_s} s" for limit_s in limits_s]


@pytest.mark.slow
def test_guarded_state_stays_consistent_after_random_kills(whole: LocalCluster) -> None:
    check_kills(whole, "killed", 1, 4)


@pytest.mark.slow
@pytest.mark.timeout(3_000)
def test_guarded_state_stays_consistent_after_200_random_kills(whole: LocalCluster) -> None:
    check_kills(whole, "killed-often", 2, 200)

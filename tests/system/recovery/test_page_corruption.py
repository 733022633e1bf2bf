"""Nodes never return bytes from corrupt pages, whether the corruption occurs while they are running or stopped."""

import itertools
import json
import random
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from click.testing import CliRunner

import lastgood
from lastgood_server.node.checkpoint.rows import LEAF, TABLES
from lastgood_server.node.checkpoint.store import CheckpointStore
from lastgood_server.tools.cli.main import cli
from lastgood_server.tools.local import LocalCluster
from tests.system.contract_client import get, get_json
from tests.system.users import metric
from tests.waiting import until

pytestmark = pytest.mark.cluster
PAGE = 4096
PAGES = 48
ROTTEN = 20  # fewer than half: more would be taken for another heap file
SETTINGS = {
    "checkpoint_interval_ms": 100,
    "ballast_bytes": 0,
    "segment_bytes": 1 << 20,
    "repair_wait_ms": 1500,
    "scrub_bytes_per_s": 0,
    "archive_bytes": 0,  # the archive reads whole spaces too, and would find rotten pages before a test does
}
NAMES = (f"room-{number}" for number in itertools.count(1))


class Room:
    """A space of 48 random pages, a snapshot `before` of it, and checkpoints of that on all nodes."""

    def __init__(self, cluster: LocalCluster) -> None:
        self.cluster = cluster
        self.name = next(NAMES)
        self.content = random.Random(self.name).randbytes(PAGES * PAGE)
        with lastgood.sync.connect(cluster.endpoints) as store:
            space = store.space(self.name, create=True)
            space.write(0, self.content)
            self.checkpointed(space.snapshot(label="before").index)

    def checkpointed(self, index: int, ids: tuple[str, ...] = ("n1", "n2", "n3")) -> None:
        until(lambda: all(metric(self.url(node_id), "checkpoint_index") >= index for node_id in ids))

    def url(self, node_id: str) -> str:
        return self.cluster.node(node_id).http

    def page(self, number: int) -> bytes:
        return self.content[number * PAGE : (number + 1) * PAGE]

    def read(self, node_id: str, offset: int = 0, length: int = PAGES * PAGE) -> tuple[int, bytes]:
        """Reads from this very node's own state."""
        query = f"offset={offset}&length={length}&consistency=stale"
        return get(f"{self.url(node_id)}/v1/spaces/{self.name}/data?{query}")

    def snapshot(self, node_id: str, label: str) -> bytes:
        return get(f"{self.url(node_id)}/v1/spaces/{self.name}/snapshots/@{label}/data?consistency=stale")[1]

    def rot(self, node_id: str, pages: list[int], *, back: bool = False) -> None:
        """Flips a bit in every slot whose bytes are those of one of these pages; behind the node's back."""
        path = Path(self.cluster.node(node_id).data) / "heap" / f"pages-{PAGE}"
        wanted = {flipped(self.page(number)) if back else self.page(number) for number in pages}
        hits = 0
        with path.open("r+b") as file:
            for slot in range(path.stat().st_size // PAGE):
                file.seek(slot * PAGE)
                found = file.read(PAGE)
                if found in wanted:
                    hits += 1
                    file.seek(slot * PAGE)
                    file.write(flipped(found))
        assert hits == len(pages)


def has_repaired(url: str, pages: float) -> None:
    """Pages can be read before they are synced, and are counted only then."""
    until(lambda: metric(url, "pages_repaired_total") >= pages)
    assert metric(url, "pages_repaired_total") == pages


def flipped(page: bytes) -> bytes:
    """The byte is not in the spare room of a cell, which no read of a state uses."""
    return page[:900] + bytes([page[900] ^ 16]) + page[901:]


@pytest.fixture
def running(started) -> LocalCluster:
    """Each test has its own cluster, because it counts repairs and their events."""
    return started(nodes=3, settings=SETTINGS)


@pytest.fixture
def room(running: LocalCluster) -> Room:
    return Room(running)


@pytest.mark.promise(of="integrity")
def test_pages_corrupted_while_offline_are_repaired_before_they_are_served(running: LocalCluster, room: Room) -> None:
    running.kill("n2")
    room.rot("n2", list(range(ROTTEN)))
    running.start(["n2"])
    running.wait_ready()
    url = room.url("n2")
    assert room.read("n2") == (200, room.content)
    assert room.snapshot("n2", "before") == room.content
    has_repaired(url, ROTTEN)
    assert metric(url, "pages_found_rotten_total") == ROTTEN
    assert metric(url, "pages_rotten") == 0


@pytest.mark.promise(of="integrity")
def test_pages_corrupted_while_running_are_never_returned(running: LocalCluster, room: Room) -> None:
    """A page can become corrupt after it was verified, so every read verifies it again."""
    for number, node in enumerate(running.nodes):
        assert room.read(node.id) == (200, room.content)
        room.rot(node.id, [3 + 10 * number, 4 + 10 * number])
    with ThreadPoolExecutor(1) as watcher:
        url = room.url("n1")
        watched = watcher.submit(get_json, f"{url}/v1/events?types=page.repaired&index=0&wait=15s")
        # Until the watcher asks. The request for metrics is open too, and on a leader the streams of followers.
        until(lambda: metric(url, "stream_connections") + 2 <= metric(url, "http_requests_open"))
        for node in running.nodes:
            before = metric(node.http, "pages_repaired_total")
            assert room.read(node.id) == (200, room.content)
            has_repaired(node.http, before + 2)
        found = watched.result()
    facts = [found[0][name] for name in ("type", "node", "space", "page")]
    assert facts == ["page.repaired", "n1", room.name, 3] and found[0]["peer"] in ("n2", "n3")


def test_corrupt_json_state_is_detected_by_its_checksum(running: LocalCluster, room: Room) -> None:
    state, text = f"/v1/spaces/{room.name}/state", random.Random(room.name).randbytes(4 * PAGE).hex()
    get_json(room.url("n1") + state, text, "PUT")
    room.checkpointed(get_json(f"{room.url('n1')}/v1/spaces/{room.name}/snapshots", {})["index"])
    room.content = get(f"{room.url('n1')}/v1/spaces/{room.name}/data")[1]
    for node, page in zip(running.nodes, (0, 2, 7), strict=True):
        get_json(f"{node.http}/v1/spaces/{room.name}")  # It catches up, without caching the state.
        before = metric(node.http, "pages_repaired_total")
        room.rot(node.id, [page])
        assert get_json(node.http + state) == text
        has_repaired(node.http, before + 1)


@pytest.mark.slow
def test_entries_that_touch_corrupt_pages_wait_for_the_repair(running: LocalCluster, room: Room) -> None:
    """The peers have already overwritten these pages, so they reconstruct them from before-images."""
    running.kill("n3")
    room.rot("n3", list(range(ROTTEN)))
    expected = bytearray(room.content)
    with lastgood.sync.connect([room.url("n1"), room.url("n2")]) as store:
        store.space(room.name).rollback("@before")
        space = store.space(room.name)
        for number in (1, 2, 15, 1):
            at = number * PAGE + 2000
            space.write(at, b"written while n3 was away")
            expected[at : at + 25] = b"written while n3 was away"
        index = space.snapshot(label="after").index
        space.write(0, bytes(PAGES * PAGE))
        get_json(f"{room.url('n1')}/v1/spaces/{room.name}/snapshots/@before", method="DELETE")
    room.checkpointed(index + 2, ("n1", "n2"))
    before = [metric(room.url(name), "pages_repaired_total") for name in ("n1", "n2")]
    running.start(["n3"])
    running.wait_ready()
    assert room.read("n3") == (200, bytes(PAGES * PAGE))
    assert room.snapshot("n3", "after") == bytes(expected)
    has_repaired(room.url("n3"), ROTTEN)
    assert [metric(room.url(name), "pages_repaired_total") for name in ("n1", "n2")] == before
    path = f"/v1/spaces/{room.name}/snapshots/@after?consistency=stale"
    assert len({json.loads(get(node.http + path)[1])["root"] for node in running.nodes}) == 1


def test_page_corrupt_on_all_nodes_is_an_error_until_one_copy_is_restored(running: LocalCluster, room: Room) -> None:
    for node in running.nodes:
        room.rot(node.id, [9])
    status, body = room.read("n1", 9 * PAGE, 20)
    problem = json.loads(body)
    assert (status, problem["code"], problem["space"], problem["page"]) == (500, "internal", room.name, 9)
    assert f"page 9 of space {room.name!r}" in problem["detail"] and "snapshot 1" in problem["detail"]
    assert "n2" in problem["detail"] and "n3" in problem["detail"]
    assert room.read("n1", 10 * PAGE, PAGE) == (200, room.page(10))
    with lastgood.sync.connect(running.endpoints) as store:
        store.space(room.name).write(10 * PAGE, b"others go on")
    states = {row["id"]: row["state"] for row in json.loads(get(f"{room.url('n1')}/v1/cluster")[1])["nodes"]}
    assert states["n1"] == "repairing"
    room.rot("n3", [9], back=True)
    until(lambda: room.read("n1", 9 * PAGE, PAGE) == (200, room.page(9)))
    until(lambda: metric(room.url("n1"), "pages_rotten") == 0)


def test_online_verify_checks_all_nodes_and_triggers_repairs(running: LocalCluster, room: Room) -> None:
    def verify() -> tuple[int, dict]:
        done = CliRunner().invoke(cli, ["verify", "--endpoints", ",".join(running.endpoints), "--json"])
        return done.exit_code, json.loads(done.stdout)

    code, report = verify()
    assert (code, report["whole"], [node["node"] for node in report["nodes"]]) == (0, True, ["n1", "n2", "n3"])
    for node in report["nodes"]:
        assert node["pages"] >= PAGES and node["rows"] > 5 and node["undo_records"] >= 1 and node["damages"] == []
    room.rot("n2", [5, 6])  # nobody reads them
    running.pause("n3")  # or a checkpoint might use the freed pages again meanwhile
    damage_checkpoint(Path(running.node("n3").data))
    running.resume("n3")
    code, report = verify()
    assert [node["pages_rotten"] for node in report["nodes"]] == [0, 2, 0]
    assert (code, [node["whole"] for node in report["nodes"]]) == (1, [True, True, False])
    assert "data.mdb" in report["nodes"][2]["damages"][0]
    until(lambda: verify()[0] == 0)  # a new checkpoint was written from memory
    assert room.read("n2") == (200, room.content)
    assert "no corruption" in CliRunner().invoke(cli, ["verify", "--endpoints", room.url("n1")]).stdout


def damage_checkpoint(data: Path) -> None:
    """Flips a bit in a leaf's row of the checkpoint that a running node has."""
    path = data / "checkpoint" / "data.mdb"
    store = CheckpointStore(str(path.parent), TABLES, readonly=True)
    _, value = list(store.rows(LEAF))[-1]
    store.close()
    raw = path.read_bytes()
    with path.open("r+b") as file:
        at = raw.find(value)
        while at >= 0:  # freed pages keep copies, before and behind the one that counts
            file.seek(at + len(value) - 30)
            file.write(bytes([value[-30] ^ 1]))
            at = raw.find(value, at + 1)

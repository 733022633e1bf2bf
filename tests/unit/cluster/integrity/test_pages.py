"""The page repairer without sockets: choice of peers, verification, and pages that no peer has."""

import asyncio
from itertools import pairwise

import numpy as np
import pytest

from lastgood_server.cluster.integrity.pages import MISSES_MAX
from lastgood_server.cluster.transfer.frames import REPAIR_REQUEST_ROW, InvalidTransferData
from lastgood_server.node.log.commands import CreateSpaceOp, RollbackOp, TakeSnapshotsOp, Tx
from lastgood_server.node.pages.damage import RottenPage
from lastgood_server.node.pages.digest import page_digest
from lastgood_server.node.rollback.page_versions import page_content_candidates
from tests.unit.cluster.integrity.bench import PAGE, Bench, finder, rotten, story
from tests.unit.node.references import check_references
from tests.unit.node.rig import Rig
from tests.unit.node.rot import Rotter, begin, slot_of

searchsorted = np.searchsorted


def meet(rig: Rig) -> None:
    """Reads until all rot is known."""
    for page in range(4):
        try:
            rig.machine.read("a", page * PAGE, 1)
        except RottenPage:
            pass


def test_pages_are_fetched_from_any_peer_that_has_them():
    rig, right = rotten(0, 2, 3)
    one, other = story(), story()
    half = finder(one)
    bench = Bench(
        rig,
        away=refuses(OSError("no route")),
        half=lambda size, wants: [half(size, wants)[0], *[None] * (len(wants) - 1)],
        whole=finder(other),
    )
    meet(rig)
    assert bench.repairer.repairing and len(bench.repairer.corrupt_pages) == 3
    bench.repair()
    assert rig.bytes_of("a") == right and not bench.repairer.repairing
    facts = {(facts["page"], facts["peer"]) for kind, facts in bench.told if kind == "page.repaired"}
    assert facts == {(0, "half"), (2, "whole"), (3, "whole")}
    assert bench.repairer.counts.detected == bench.repairer.counts.repaired == 3
    check_references(rig.heaps)


def test_many_pages_are_found_in_one_scan_of_the_heap(monkeypatch):
    """With one for each of 64 pages a heap of 40 GiB took half a minute, and who asks waits for ten seconds."""
    monkeypatch.setattr("lastgood_server.cluster.transfer.page_finder.SLOTS_PER_STEP", 3)
    rig, looked = story(), []
    heap = rig.heaps.get(PAGE)
    slots = [slot_of(rig, "a", page)[1] for page in range(4)]
    wants = np.zeros(6, REPAIR_REQUEST_ROW)
    wants["digest"][:4], wants["digest"][4] = heap.digests[slots], heap.digests[slots[0]]
    wants["digest"][5] = 7
    monkeypatch.setattr(np, "searchsorted", lambda *rest: looked.append(rest) or searchsorted(*rest))
    pages = finder(rig)(PAGE, wants)
    assert pages == [bytes([page + 1]) * PAGE for page in (0, 1, 2, 3, 0)] + [None]
    assert len(looked) == -(-heap.slots // 3)


def refuses(error: Exception):
    def fetch(size: int, wants: np.ndarray):
        raise error

    return fetch


def test_page_that_no_peer_has_is_reported_and_retried():
    rig, right = rotten(1)
    bench = Bench(rig, n2=lambda size, wants: [None] * len(wants), n3=refuses(InvalidTransferData("nonsense")))
    meet(rig)
    bench.repair()
    (lost,) = bench.repairer.corrupt_pages
    assert lost.location == "page 1 of space 'a' (the live state, snapshot 1)"
    assert lost.last_error == "no copy was found yet: n2 does not have it; n3 is unreachable (nonsense)"
    with pytest.raises(RottenPage):
        rig.bytes_of("a")
    bench.peers["n3"] = finder(story())
    bench.repair()
    assert rig.bytes_of("a") == right and bench.told[0][1]["peer"] == "n3"


def test_page_with_a_wrong_digest_is_rejected():
    """`fetch_pages` compares; if it did not, `Heap.restore` would halt the node instead of taking a wrong page."""
    rig, _ = rotten(1)
    bench = Bench(rig, liar=lambda size, wants: [b"z" * PAGE for _ in wants])
    meet(rig)
    bench.repair()
    assert bench.fatal and bench.repairer.repairing
    with pytest.raises(RottenPage):
        rig.bytes_of("a")


def test_released_leaves_are_collected_over_several_ticks(monkeypatch):
    """Those of 50 GiB took a third of a second in one."""
    monkeypatch.setattr("lastgood_server.node.pages.heap.COLLECT_BATCH_LEAVES", 1)
    rig, right = rotten(1)
    bench = Bench(rig, n2=finder(story()))
    meet(rig)
    heap = rig.heaps.get(PAGE)
    heap.collect()
    heap.pending_releases.extend(bytearray(16 * 256) for _ in range(20))
    turns: list[int] = []

    async def scene() -> None:
        running = asyncio.get_running_loop().create_task(bench.repairer._run_round())
        while not running.done():
            turns.append(len(heap.pending_releases))
            await asyncio.sleep(0)

    asyncio.run(scene())
    assert max(before - after for before, after in pairwise(turns)) == 1
    assert rig.bytes_of("a") == right


def test_unwritable_slot_does_not_block_other_repairs(monkeypatch):
    rig, _ = rotten(0, 1, 2, 3)
    bench = Bench(rig, n2=finder(story()))
    meet(rig)
    job = begin(rig, Tx("a", [(2 * PAGE + 5, b"new")]))
    heap, bad = slot_of(rig, "a", 0)
    stored = heap.read_slots
    monkeypatch.setattr(heap, "read_slots", lambda slot, count=1: b"" if slot == bad else stored(slot, count))
    bench.repair()
    assert [one.slot for one in bench.repairer.corrupt_pages] == [bad], "the others are not called lost"
    assert bench.repairer.counts.repaired == len(bench.told) == 3
    assert job.step(1000) is not None


def test_repair_ends_when_its_slot_is_no_longer_used():
    rig, _ = rotten(1)
    bench = Bench(rig, n2=lambda size, wants: [None] * len(wants))
    meet(rig)
    assert bench.repairer.repairing
    heap, slot = slot_of(rig, "a", 1)
    assert len(list(rig.machine.registry.remove_space(rig.machine.registry.by_name["a"]))) == 1
    bench.repair()
    assert not bench.repairer.repairing and heap.ref_of[slot] == 0 and not heap.rotten
    assert bench.repairer.counts.repaired == 0


def test_offline_peer_is_not_awaited_forever():
    """The others went on and no longer have the page. Once the entry waited as long as one node was down."""
    rig, _ = rotten(2)
    bench = Bench(rig, n2=lambda size, wants: [None] * len(wants), n3=refuses(OSError("no route")))
    begin(rig, Tx("a", [(2 * PAGE + 5, b"new")]))
    hopeless = []
    for _ in range(MISSES_MAX):
        hopeless.append(bench.repairer._is_unobtainable(bench.rig.machine.waits_for))
        bench.repair()
    assert not any(hopeless) and bench.repairer._is_unobtainable(bench.rig.machine.waits_for)
    bench.peers["n2"] = refuses(OSError("no route"))  # nobody can be asked: that says nothing
    other, _ = rotten(2)
    alone = Bench(other, **bench.peers)
    begin(other, Tx("a", [(2 * PAGE + 5, b"new")]))
    for _ in range(MISSES_MAX):
        alone.repair()
    assert not alone.repairer._is_unobtainable(alone.rig.machine.waits_for)


def test_waiting_read_is_notified_of_the_repair_or_the_error():
    rig, right = rotten(1)
    bench = Bench(rig, n2=lambda size, wants: [None] * len(wants))
    heard: list[str | None] = []

    async def scene() -> None:
        with pytest.raises(RottenPage) as caught:
            rig.bytes_of("a")
        running = asyncio.get_running_loop().create_task(bench.repairer.run())
        bench.repairer.call_when_repaired(caught.value.cause, 0.05, heard.append)
        while not heard:
            await asyncio.sleep(0)
        assert "page 1 of space 'a'" in (heard[0] or "") and "n2 does not have it" in (heard[0] or "")
        bench.peers["n2"] = finder(story())
        bench.repairer.call_when_repaired(caught.value.cause, 10, heard.append)
        while len(heard) < 2:
            await asyncio.sleep(0)
        running.cancel()

    asyncio.run(scene())
    assert heard[1] is None and rig.bytes_of("a") == right


def test_blocked_entry_continues_after_the_repair():
    rig, _ = rotten(2)
    bench = Bench(rig, n2=finder(story()))
    job = begin(rig, Tx("a", [(2 * PAGE + 5, b"new")]))
    assert job.waiting and bench.rig.machine.waits_for is not None
    bench.repair()
    (done,) = job.step(1000)
    assert done.lvc == 5 and rig.machine.read("a", 2 * PAGE + 4, 5).data == b"\3new\3"


@pytest.mark.parametrize("seed", range(4))
def test_a_page_of_any_version_in_the_window_is_found(seed):
    """What each page was after each LVC, made again from the newest state, is what was kept beside it."""
    rng = np.random.default_rng(seed)
    rig = Rig()
    rig.apply(CreateSpaceOp("a"))
    space = rig.machine.registry.by_name["a"]
    kept: dict[tuple[int, int], bytes] = {}
    for _ in range(60):
        chance = rng.random()
        if chance < 0.75:
            offset, many = int(rng.integers(0, 4 * PAGE)), int(rng.integers(1, 2 * PAGE))
            size = int(rng.integers(1, 5 * PAGE)) if rng.random() < 0.2 else None
            rig.apply(Tx("a", [(offset, rng.bytes(many)), (offset + 100, rng.bytes(7))], size=size))
        elif chance < 0.85:
            rig.apply(TakeSnapshotsOp(["a"]))
        else:
            rig.apply(RollbackOp("a", to_lvc=int(rng.integers(space.window.from_lvc, space.lvc + 1))))
        for page in range(6):
            leaf = space.table.leaves.get(0)
            if leaf is not None and leaf.slot_of[page]:
                raw = bytes(space.heap.page(leaf.slot_of[page]))
                kept.setdefault((page, leaf.version_of[page]), raw)
    assert len(kept) > 40
    for (page, version), raw in kept.items():
        found = [
            step for step in page_content_candidates(rig.machine.registry, space.uid, page, version) if step is not None
        ]
        assert raw in found, (page, version)
    assert not list(page_content_candidates(rig.machine.registry, space.uid, 0, space.lvc + 5))
    assert not list(page_content_candidates(rig.machine.registry, 99, 0, 1))


def test_finder_returns_only_pages_that_match_the_requested_digest():
    rig = story()
    wants = np.zeros(3, REPAIR_REQUEST_ROW)
    wants[0]["digest"] = np.frombuffer(page_digest(b"\2" * PAGE), np.uint8)
    wants[1]["digest"] = 9
    wants[2]["digest"] = 9
    wants[2]["uid"], wants[2]["page"], wants[2]["version"] = rig.machine.registry.by_name["a"].uid, 0, 1
    assert finder(rig)(PAGE, wants) == [b"\2" * PAGE, None, None]
    assert finder(rig)(8192, wants) == [None, None, None]


def test_unreachable_peer_is_tried_last():
    rig, right = rotten(0)
    asked: list[str] = []
    whole = finder(story())

    def away(size: int, wants: np.ndarray) -> list[bytes | None]:
        asked.append("away")
        raise OSError("silent")

    def there(size: int, wants: np.ndarray) -> list[bytes | None]:
        asked.append("there")
        return whole(size, wants)

    bench = Bench(rig, away=away, there=there)
    for _ in range(2):
        meet(rig)
        bench.repair()
        Rotter(rig.heaps).rot(*slot_of(rig, "a", 1), unread=True)
    assert asked == ["away", "there", "there"]
    meet(rig)
    bench.repair()
    assert rig.bytes_of("a") == right

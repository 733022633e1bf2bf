"""Repair of the journal, checkpoint and undo log, and escalation when apply waits too long for a page."""

import asyncio
from random import Random
from types import SimpleNamespace

import pytest

from lastgood_server.chaos.sim.disk import SimDisk
from lastgood_server.cluster.integrity.logs import LogRepairer
from lastgood_server.cluster.integrity.repairs import NodeRepairs
from lastgood_server.cluster.transfer.frames import InvalidTransferData
from lastgood_server.cluster.transfer.settings import PeerAddress
from lastgood_server.node.checkpoint.scrub import ScrubReport, journal_steps
from lastgood_server.wal.checks import Corrupt
from lastgood_server.wal.journal import JournalConfig, RaftJournal
from tests.compat.random_log import RandomLog
from tests.unit.cluster.integrity.bench import PAGE, AtOnce, rotten
from tests.unit.node.durable import DurableNode
from tests.unit.node.rig import Rig
from tests.unit.node.rot import Rotter, begin, run, slot_of

ROT = Corrupt("/n/undo/1", 7, "a record", "another")


def keeper() -> SimpleNamespace:
    """As much of CheckpointKeeper as is used."""
    base = SimpleNamespace(index=9)
    return SimpleNamespace(
        checkpoint_requested=False, checkpointer=SimpleNamespace(needs_rewrite=False, running=False, base=base)
    )


class Logs:
    """LogRepairer over a real journal of several segments, on a disk in memory."""

    def __init__(self) -> None:
        self.disk, self.keeper = SimDisk(2), keeper()
        self.disk.makedirs("/j")
        self.config = JournalConfig(bytes_max=1 << 20, segment_bytes=1 << 16)
        self.journal = RaftJournal.open(self.disk, "/j", self.config)
        rng = Random(1)
        for index in range(1, 200):
            self.journal.append(rng.randbytes(1500), index, 1)
            self.journal.sync_now()
        self.undo: list[Corrupt] = []
        self.damages = LogRepairer(
            journal=self.journal,
            keeper=self.keeper,
            drop_segment=self.journal.drop_through,
            on_undo_damage=self.undo.append,
        )

    def scrub(self) -> ScrubReport:
        report = ScrubReport()
        run(journal_steps(self.journal, report, self.damages.report_journal_damage))
        return report


def test_corrupt_segment_is_dropped_once_a_checkpoint_covers_it():
    logs = Logs()
    victim = logs.journal.segments[2]
    logs.disk.flip(victim.path, victim.offsets[3] + 40)
    assert len(logs.scrub().damages) == 1 and logs.damages.unrepaired_count == 1
    logs.damages.advance_repairs()
    assert logs.keeper.checkpoint_requested and logs.damages.unrepaired_count == 1 and victim in logs.journal.segments
    logs.keeper.checkpoint_requested, stop = False, victim.stop_index
    logs.journal.compact_to(stop - 1)  # a checkpoint that does not reach to its end
    logs.damages.advance_repairs()
    assert logs.keeper.checkpoint_requested and logs.damages.unrepaired_count == 1
    logs.keeper.checkpoint_requested = False
    logs.journal.compact_to(stop + 5)
    logs.damages.advance_repairs()
    assert logs.damages.unrepaired_count == 0 and not logs.keeper.checkpoint_requested
    assert victim not in logs.journal.segments and logs.journal.first_index == stop
    assert not logs.scrub().damages
    logs.journal.sync_now()
    logs.disk.power_cut()
    logs.disk.restart()
    again = RaftJournal.open(logs.disk, "/j", logs.config)
    assert (again.first_index, again.last_index) == (stop, 199)


def test_corrupt_row_causes_a_checkpoint_rewrite():
    logs = Logs()
    checkpointer = logs.keeper.checkpointer
    logs.damages.report_checkpoint_damage(ROT)
    assert checkpointer.needs_rewrite and logs.damages.unrepaired_count == 1
    logs.damages.advance_repairs()
    assert logs.keeper.checkpoint_requested
    checkpointer.needs_rewrite, checkpointer.running = False, True  # it has begun
    logs.damages.advance_repairs()
    assert logs.damages.unrepaired_count == 1
    checkpointer.running = False
    logs.damages.advance_repairs()
    assert logs.damages.unrepaired_count == 0


def test_corrupt_undo_records_are_reported_until_deleted_or_replaced():
    logs = Logs()
    logs.damages.report_undo_damage(4, ROT)
    logs.damages.report_undo_damage(5, ROT)
    logs.damages.advance_repairs()
    logs.damages.advance_repairs()
    assert logs.undo == [ROT, ROT] and logs.damages.unrepaired_count == 2
    logs.damages.on_scrub_pass()
    logs.damages.report_undo_damage(5, ROT)
    assert logs.damages.unrepaired_count == 2
    logs.damages.on_scrub_pass()  # in this pass 4 was not found any more
    assert logs.damages.unrepaired_count == 1
    logs.damages.on_undo_log_replaced()
    logs.damages.advance_repairs()
    assert logs.damages.unrepaired_count == 0 and len(logs.undo) == 2


def test_undo_damage_found_by_a_read_is_reported_until_a_clean_pass():
    logs = Logs()
    logs.damages.on_damage(ROT)
    logs.damages.advance_repairs()
    assert logs.undo == [ROT]
    logs.damages.on_scrub_pass()  # a pass that had been there before
    assert logs.damages.unrepaired_count == 1
    logs.damages.on_scrub_pass()
    assert logs.damages.unrepaired_count == 0


class Peers:
    """NodeRepairs of a node whose parts are played by the test. `states`: what a peer says to the probe."""

    def __init__(self, rig: Rig, role: str = "follower", **states: bool | Exception) -> None:
        self.states, self.lost, self.moves = states, [], []
        self.reachable = [SimpleNamespace(reachable=True), SimpleNamespace(reachable=True)]
        self.replica = SimpleNamespace(
            role=role, leader="n1", installing=False, drop_journal_through=None, move_leadership=self.move,
            peers=lambda: self.reachable, state_invalid=False,
        )  # fmt: skip
        storage = SimpleNamespace(machine=rig.machine, heaps=rig.heaps, journal=None, stored=None)
        transfers = SimpleNamespace(peers=lambda: [PeerAddress(name, "h", 1) for name in states], transfer_context=None)
        threads = SimpleNamespace(pool=lambda workers, name: AtOnce())
        loop = asyncio.get_running_loop()
        self.repairs = NodeRepairs(
            config=SimpleNamespace(id="n0", scrub_bytes_per_s=0, scrub_pause_ms=0),
            threads=threads, now=loop.time,
            storage=storage, transfers=transfers, replica=self.replica, keeper=keeper(),
            feed=SimpleNamespace(add_local_event=lambda kind, **facts: None), loop=loop, on_fatal=self.lost.append,
            probe=self.probe,
        )  # fmt: skip
        self.repairs.on_state_damaged = self.lost.append

    async def move(self, *, answered: bool = True) -> bool:
        self.moves.append(answered)
        return True

    def probe(self, link: object, peer: PeerAddress, index: int) -> bool:
        assert index == self.repairs._storage.machine.applied_index + 1
        answer = self.states[peer.id]
        if isinstance(answer, Exception):
            raise answer
        return answer

    async def settle(self) -> None:
        for _ in range(10):
            await asyncio.sleep(0)


def stuck() -> Rig:
    """An entry waits for a page."""
    from lastgood_server.node.log.commands import Tx

    rig, _ = rotten(2)
    rig.machine.host_repairs_corruption = True
    assert begin(rig, Tx("a", [(2 * PAGE + 5, b"new")])).waiting
    return rig


async def test_blocked_leader_steps_down_without_waiting_for_responses():
    peers = Peers(stuck(), role="leader", n1=True)
    for hopeless in (False, True, True):
        peers.repairs._on_apply_blocked(hopeless)
    await peers.settle()
    assert peers.moves == [False] and not peers.lost, "asked once, and nothing is fetched while it leads"
    peers.repairs._on_apply_blocked(False)
    await peers.settle()
    assert peers.moves == [False, False], "it did not work out: again"


async def test_failed_repair_task_stops_the_node():
    peers = Peers(stuck(), n1=ValueError("nobody expected this"))
    peers.repairs._on_apply_blocked(True)
    await peers.settle()
    assert [str(error) for error in peers.lost] == ["nobody expected this"]
    peers.repairs.stop()  # what is given up is no failure
    assert len(peers.lost) == 1


@pytest.mark.parametrize(
    ("hopeless", "states", "fetched"),
    [
        (False, {"n1": True}, 0),
        (True, {"n1": False, "n2": False}, 0),  # lost everywhere: a peer's state would not help
        (True, {"n1": OSError("away"), "n2": InvalidTransferData("nonsense"), "n3": True}, 1),
        (True, {"n1": True, "n2": True}, 1),
    ],
)
async def test_unobtainable_page_causes_a_state_copy_if_a_peer_is_ahead(hopeless, states, fetched):
    peers = Peers(stuck(), **states)
    peers.repairs._on_apply_blocked(hopeless)
    peers.repairs._on_apply_blocked(hopeless)  # while the first probe runs
    await peers.settle()
    assert len(peers.lost) == fetched and not peers.moves
    if not fetched:
        for name in states:
            states[name] = peers.states[name] = True  # a peer came back that went on
        peers.repairs._on_apply_blocked(True)
        await peers.settle()
        assert len(peers.lost) == 1


async def test_damaged_undo_records_wait_until_a_state_can_be_fetched():
    peers = Peers(Rig(), role="leader")
    peers.repairs._on_undo_damage(ROT)
    await peers.settle()
    assert peers.moves == [True] and not peers.lost
    peers.replica.role = "follower"
    peers.reachable[1].reachable = False
    peers.repairs._on_undo_damage(ROT)
    peers.reachable[1].reachable = True
    peers.replica.leader = None
    peers.repairs._on_undo_damage(ROT)
    peers.replica.leader, peers.replica.installing = "n1", True
    peers.repairs._on_undo_damage(ROT)
    assert not peers.lost
    peers.replica.installing = False
    peers.repairs._on_undo_damage(ROT)
    assert len(peers.lost) == 1 and "/n/undo/1" in peers.lost[0]
    peers.reachable.clear()
    peers.repairs._on_undo_damage(ROT)
    assert len(peers.lost) == 1, "nobody to fetch from"


@pytest.mark.parametrize("away", [False, True])
async def test_repairer_reports_a_blocked_apply_after_two_seconds(away: bool):
    """Virtual time: the loop's clock is what `run` waits by. Hopeless is only what every peer has said no to."""
    peers = Peers(stuck(), role="leader", n1=True)
    repairer, told = peers.repairs.repairer, []
    loop = asyncio.get_running_loop()
    ahead, real = [0.0], loop.time
    loop.time = lambda: real() + ahead[0]  # type: ignore[method-assign]
    repairer._on_stuck = lambda hopeless: told.append((ahead[0], hopeless))

    def fetch(peer: PeerAddress, size: int, wants) -> list[None]:
        if away:
            raise OSError("no route")
        return [None] * len(wants)

    repairer._fetch = fetch
    running = loop.create_task(repairer.run())
    try:
        while len(told) < 3 and ahead[0] < 60:
            await asyncio.sleep(0)
            ahead[0] += 0.05
    finally:
        running.cancel()
        loop.time = real  # type: ignore[method-assign]
    assert len(told) == 3 and 1.9 < told[0][0] < 8
    assert [hopeless for _, hopeless in told] == [not away] * 3


class BadSectors:
    """A file of which some slots can't be read until they are written again, as disks do."""

    def __init__(self, file, slots) -> None:
        self.file, self.bad = file, set(slots)

    def pread(self, nbytes: int, offset: int) -> bytes:
        if any(offset < (slot + 1) * PAGE and slot * PAGE < offset + nbytes for slot in self.bad):
            raise OSError(5, "Input/output error")
        return self.file.pread(nbytes, offset)

    def pwrite(self, buffer, offset: int) -> None:
        self.bad.discard(offset // PAGE)
        self.file.pwrite(buffer, offset)

    def __getattr__(self, name: str):
        return getattr(self.file, name)


def test_unreadable_pages_count_as_corrupt():
    from lastgood_server.node.checkpoint.scrub import heap_steps
    from tests.unit.cluster.integrity.bench import Bench, finder, story

    rig = story()
    right = rig.bytes_of("a")
    heap, slot = slot_of(rig, "a", 2)
    heap._file = BadSectors(heap._file, [slot])
    bench = Bench(rig, whole=finder(story()))
    report = ScrubReport()
    run(heap_steps(rig.heaps, report))
    assert report.pages_rotten == 1 and heap.rotten == {slot}, "its neighbours, read with it, are not"
    bench.repair()
    assert not heap.rotten and rig.bytes_of("a") == right
    run(heap_steps(rig.heaps, again := ScrubReport()))
    assert again.pages_rotten == 0 and again.pages == report.pages
    Rotter(rig.heaps).repair()


def test_unreadable_undo_records_count_as_corrupt(tmp_path):
    from lastgood_server.node.checkpoint.scrub import undo_steps

    node, random_log = DurableNode(str(tmp_path / "n"), []), RandomLog(2).start()
    for _ in range(60):
        random_log.step(node)
    assert node.checkpoint()
    book, undo = node.machine.registry.undo_index, node.storage.undo
    number = sorted(book.blobs)[1]
    position, _ = book.blobs[number].pieces[0]
    segment = undo._segments[position >> 32]
    segment.file = BadSectors(segment.file, [(position & 0xFFFFFFFF) // PAGE])
    with pytest.raises(Corrupt):
        undo.read(position)
    report, told = ScrubReport(), []
    run(undo_steps(lambda: book, undo, report, lambda blob, damage: told.append(blob)))
    assert number in told and len(report.damages) == len(told) < len(book.blobs)
    node.close()

"""A snapshot transfer reproduces the sender's state, using real state machines, storage and sockets."""

import asyncio
import random

import msgspec
import numpy as np
import pytest

from lastgood_server.cluster.transfer.frames import InvalidTransferData
from lastgood_server.cluster.transfer.manifest import CHUNK_BYTES
from lastgood_server.cluster.transfer.state_wire import TABLE_ROW, SpaceWire, StateWire, encode_state
from lastgood_server.node.checkpoint.store import CheckpointDiskFull
from lastgood_server.node.log.commands import CreateSpaceOp, DeleteSpaceOp, PurgeOp, RaiseLevel, Tx
from lastgood_server.node.log.levels import LEVEL, Build, NewerLevel
from lastgood_server.node.rollback.undo_records import slots_to_undo
from lastgood_server.wal.checks import Corrupt
from tests.compat.random_log import RandomLog
from tests.tiers import slow_after, slow_except
from tests.unit.cluster.transfer.nodes import WIDE, Receiver, Sender, assert_only_windows_live
from tests.unit.node.durable import DurableNode, same


def play(random_log, node, steps):
    for _ in range(steps):
        random_log.step(node)


@pytest.mark.parametrize("seed", slow_after(1, range(4)))
async def test_empty_node_matches_the_sender_after_install_and_restart(world, tmp_path, calls, seed):
    random_log = RandomLog(seed).start()
    first = DurableNode(str(tmp_path / "first"), [])
    play(random_log, first, 80)
    sender = Sender(first, calls, world)
    receiver = Receiver(tmp_path / "second", calls)
    base = await receiver.install(sender, 10)
    assert base.index == len(first.log) and base.digest
    same(receiver.node, first)
    await goes_on_alike(tmp_path, random_log, first, receiver.node)


async def test_rollback_space_estimate_covers_pages_deduplicated_by_an_install(world, tmp_path, calls):
    """Equal pages share a slot then. A wiped space was taken for a single page, so the way back was let through without
    room for it, and ended every node."""
    first = DurableNode(str(tmp_path / "first"), [], limits=WIDE)
    first.apply(CreateSpaceOp("a"), now_ms=1)
    for fill in [random.randbytes, lambda nbytes: b"x" * nbytes]:
        first.apply(*[Tx("a", [(page * 4096, memoryview(fill(4096)))]) for page in range(50)], now_ms=1)
    sender, receiver = Sender(first, calls, world), Receiver(tmp_path / "second", calls, limits=WIDE)
    await receiver.install(sender, 1)
    space = receiver.node.machine.registry.by_name["a"]
    space.heap.collect()
    used, needed = space.heap.used_slots, slots_to_undo(space, 50)  # before they are taken
    *_, _held = receiver.node.machine.version_reader.pin_version_in_slices("a", 50)
    space.heap.collect()
    assert used < 50 <= space.heap.used_slots - used <= needed <= 51
    assert receiver.node.machine.registry.restored_bytes == 50 * 4096


async def test_state_with_a_newer_feature_level_is_rejected(world, tmp_path, calls):
    """A build that can't go on with it would keep it as one of its own level."""
    first = DurableNode(str(tmp_path / "first"), [])
    first.apply(CreateSpaceOp("a"), now_ms=1)
    first.apply(RaiseLevel(Build(LEVEL + 1, "9.0")), now_ms=1)
    sender, receiver = Sender(first, calls, world), Receiver(tmp_path / "second", calls)
    receiver.node.apply(CreateSpaceOp("own"), now_ms=1)
    with pytest.raises(NewerLevel, match=f"level is {LEVEL + 1}, but this build supports only {LEVEL}"):
        await receiver.install(sender, 2)
    assert list(receiver.node.machine.registry.by_name) == ["own"] and receiver.node.storage.base is None


async def goes_on_alike(tmp_path, random_log, first, second):
    """The same entries give the same, also after a restart from the checkpoint that the install made."""
    second.log[:] = list(first.log)
    for _ in range(30):
        random_log.step(first)
        second.log.append(first.log[-1])
        second._apply(len(second.log), second.log[-1])
    same(second, first)
    folder = second.storage.store.path.rsplit("/", 2)[0]
    second.close()
    again = DurableNode(folder, list(first.log))
    assert again.replayed == 30
    same(again, first)


@pytest.mark.parametrize("seed", slow_after(1, range(4, 8)))
async def test_lagging_node_matches_the_sender_after_install(world, tmp_path, calls, seed):
    random_log = RandomLog(seed).start()
    first = DurableNode(str(tmp_path / "first"), [])
    play(random_log, first, 60)
    receiver = Receiver(tmp_path / "second", calls, list(first.log))
    same(receiver.node, first)
    receiver.node.checkpoint()
    play(random_log, first, 30)
    sender = Sender(first, calls, world)
    await receiver.install(sender, 90)
    same(receiver.node, first)
    await goes_on_alike(tmp_path, random_log, first, receiver.node)


@pytest.mark.parametrize("undo_bytes", [4096, 64 << 20])
async def test_incremental_transfer_sends_little_more_than_the_changes(world, tmp_path, calls, undo_bytes):
    """Whatever the window holds: before-images of pages that the receiver has travel as digests."""
    rng = random.Random(3)
    first = DurableNode(str(tmp_path / "first"), [], limits=WIDE)
    first.apply(CreateSpaceOp("s", policy={"undo_bytes": undo_bytes}), now_ms=1)
    for at in range(16):
        first.apply(Tx("s", [(at << 20, memoryview(rng.randbytes(1 << 20)))]), now_ms=2)
    for at in range(4):
        first.apply(Tx("s", [(at << 20, memoryview(rng.randbytes(1 << 20)))]), now_ms=2)
    receiver = Receiver(tmp_path / "second", calls, list(first.log), limits=WIDE)
    pages = rng.sample(range(4096), 614)
    for page in pages:
        first.apply(Tx("s", [(page * 4096, memoryview(rng.randbytes(4096)))]), now_ms=3)
    sender = Sender(first, calls, world)
    await receiver.install(sender, 10)
    same(receiver.node, first)
    (row,) = receiver.registry.rows()
    sent = sender.registry.counters.sent_bytes
    # With a window: 201 bytes a record, and the one chunk that holds old records and new ones.
    most = 614 * 4096 + (0 if undo_bytes == 4096 else 614 * 201 + CHUNK_BYTES)
    assert 614 * 4096 <= row.total_bytes == row.done_bytes <= most + 4_096
    assert sent <= 1.02 * most + 40_000


@pytest.mark.slow
async def test_undo_records_that_the_receiver_has_are_not_resent(world, tmp_path, calls):
    """A window of eight mebibytes, to which a few records have come: those travel, with digests for the pages."""
    rng = random.Random(4)
    first = DurableNode(str(tmp_path / "first"), [], limits=WIDE)
    first.apply(CreateSpaceOp("s", policy={"undo_bytes": 8 << 20}), now_ms=1)
    for _ in range(3):
        for at in range(1024):
            first.apply(Tx("s", [(at * 4096, memoryview(rng.randbytes(4096)))]), now_ms=2)
    receiver = Receiver(tmp_path / "second", calls, list(first.log), limits=WIDE)
    for page in rng.sample(range(1024), 40):
        first.apply(Tx("s", [(page * 4096, memoryview(rng.randbytes(4096)))]), now_ms=3)
    sender = Sender(first, calls, world)
    await receiver.install(sender, 10)
    same(receiver.node, first)
    assert sender.registry.counters.sent_bytes <= 40 * 4096 + 100_000


async def test_unreadable_local_undo_records_are_fetched_from_the_sender(world, tmp_path, calls):
    rng = random.Random(4)
    first = DurableNode(str(tmp_path / "first"), [], limits=WIDE)
    first.apply(CreateSpaceOp("s", policy={"undo_bytes": 8 << 20}), now_ms=1)
    for _ in range(2):
        for at in range(256):
            first.apply(Tx("s", [(at * 4096, memoryview(rng.randbytes(4096)))]), now_ms=2)
    receiver = Receiver(tmp_path / "second", calls, list(first.log), limits=WIDE)
    first.apply(Tx("s", [(0, b"x")]), now_ms=3)
    sender = Sender(first, calls, world)
    log = receiver.node.machine.registry.undo_index.log
    reads = []

    def read(position):
        reads.append(position)
        raise Corrupt("undo", 0, expected="a record", found="damage")

    log.read, intact = read, log.read
    task = asyncio.create_task(receiver.install(sender, 10))
    while not reads:
        await asyncio.sleep(0)
    log.read = intact
    await task
    same(receiver.node, first)


async def test_concurrent_writes_on_the_sender_do_not_affect_the_sent_state(world, tmp_path, calls):
    rng = random.Random(3)
    first = DurableNode(str(tmp_path / "first"), [])
    first.apply(CreateSpaceOp("s", policy={"undo_bytes": 4096}), now_ms=1)
    for at in range(8):
        first.apply(Tx("s", [(at << 20, memoryview(rng.randbytes(1 << 20)))]), now_ms=2)
    sender = Sender(first, calls, world)
    receiver = Receiver(tmp_path / "second", calls)
    log = list(first.log)
    install = asyncio.create_task(receiver.install(sender, 5))
    while not install.done():
        first.apply(Tx("s", [(rng.randrange(8 << 20), memoryview(rng.randbytes(100)))]), now_ms=3)
        if len(first.log) % 50 == 0:
            first.checkpoint()
        await asyncio.sleep(0)
    base = await install
    twin = DurableNode(str(tmp_path / "twin"), [*log, *first.log[len(log) : base.index]])
    same(receiver.node, twin)


async def test_successive_transfers_send_the_state_once_plus_its_changes(world, tmp_path, calls):
    """Installs follow one another, each from a log that is gone by then: the first one is whole, the others are what
    has changed meanwhile. When the writes stop, the next one is the last."""
    rng = random.Random(7)
    first = DurableNode(str(tmp_path / "first"), [], limits=WIDE)
    first.apply(CreateSpaceOp("s", policy={"undo_bytes": 4096}), now_ms=1)
    for at in range(8):
        first.apply(Tx("s", [(at << 20, memoryview(rng.randbytes(1 << 20)))]), now_ms=2)
    sender = Sender(first, calls, world)
    receiver = Receiver(tmp_path / "second", calls, limits=WIDE, rate=24_000_000)
    written, passes, index = 0, [], 5
    for number in range(4):
        install = asyncio.create_task(receiver.install(sender, index))
        before = sender.registry.counters.sent_bytes
        while not install.done():
            sent = sender.registry.counters.sent_bytes - before
            if number < 3 and written < 0.3 * (sum(passes) + sent):  # as fast as what comes, whatever that is
                page = rng.randrange(2048)
                first.apply(Tx("s", [(page * 4096, memoryview(rng.randbytes(4096)))]), now_ms=3)
                written += 4096
            await asyncio.sleep(0)
        await install
        passes.append(sender.registry.counters.sent_bytes - before)
        index = first.machine.applied_index
    same(receiver.node, first)
    assert 8 << 20 <= passes[0] <= 1.1 * (8 << 20)
    assert max(passes[1:]) < 4 << 20
    assert sum(passes) <= (8 << 20) + 1.1 * written + 200_000


async def test_install_superseded_by_the_log_changes_nothing(world, tmp_path, calls):
    random_log = RandomLog(11).start()
    first = DurableNode(str(tmp_path / "first"), [])
    play(random_log, first, 40)
    sender = Sender(first, calls, world)
    receiver = Receiver(tmp_path / "second", calls)
    task = asyncio.create_task(receiver.install(sender, 10))
    while sender.registry.counters.sent_bytes == 0:
        await asyncio.sleep(0)
    for index, raw in enumerate(first.log):
        receiver.node._apply(index + 1, raw)
    await task
    same(receiver.node, first)
    assert not receiver.fetcher._store.exists
    assert_only_windows_live(receiver.node)


async def test_state_with_a_wrong_digest_leaves_no_undo_records(world, tmp_path, calls, monkeypatch):
    first = DurableNode(str(tmp_path / "first"), [])
    play(RandomLog(13).start(), first, 40)
    sender = Sender(first, calls, world)
    receiver = Receiver(tmp_path / "second", calls)
    install, looked = receiver.fetcher._install, []

    def once_other(manifest):
        if not looked:
            looked.append(manifest)
            with pytest.raises(InvalidTransferData, match=r"at index \d+, expected"):
                install(msgspec.structs.replace(manifest, content=bytes(16)))
            looked.append(receiver.node.storage.undo.live_bytes)
        return install(manifest)

    receiver.fetcher._install = once_other
    await receiver.install(sender, 10)
    assert looked[1] == 0
    same(receiver.node, first)
    assert_only_windows_live(receiver.node)


def one_byte_less(wire):
    """The last undo record of some space is said to be shorter than it is."""
    spaces = [msgspec.msgpack.decode(raw, type=SpaceWire) for raw in wire.spaces]
    at = next(at for at, space in enumerate(spaces) if space.window.count)
    window = spaces[at].window
    lengths = np.frombuffer(window.lengths, "<u4").copy()
    lengths[-1] -= 1
    window = msgspec.structs.replace(window, lengths=lengths.tobytes())
    wire.spaces[at] = msgspec.Raw(msgspec.msgpack.encode(msgspec.structs.replace(spaces[at], window=window)))


def a_leaf_too_many(wire):
    """A page table names a leaf that the manifest lacks."""
    spaces = [msgspec.msgpack.decode(raw, type=SpaceWire) for raw in wire.spaces]
    at = next(at for at, space in enumerate(spaces) if space.table)
    table = TABLE_ROW.pack(0, 1 << 20)
    wire.spaces[at] = msgspec.Raw(msgspec.msgpack.encode(msgspec.structs.replace(spaces[at], table=table)))


def a_cut_table(wire):
    space = msgspec.msgpack.decode(wire.spaces[0], type=SpaceWire)
    wire.spaces[0] = msgspec.Raw(msgspec.msgpack.encode(msgspec.structs.replace(space, table=space.table + b"\0")))


def a_cut_column(wire):
    spaces = [msgspec.msgpack.decode(raw, type=SpaceWire) for raw in wire.spaces]
    at = next(at for at, space in enumerate(spaces) if space.window.count)
    window = msgspec.structs.replace(spaces[at].window, counted=spaces[at].window.counted[:-1])
    wire.spaces[at] = msgspec.Raw(msgspec.msgpack.encode(msgspec.structs.replace(spaces[at], window=window)))


@pytest.mark.parametrize("change", [one_byte_less, a_leaf_too_many, a_cut_table, a_cut_column])
async def test_inconsistent_state_is_rejected_and_the_transfer_is_retried(world, tmp_path, calls, monkeypatch, change):
    """Whatever a peer says, it does not end this node. Another one, or its next state, is taken."""
    first = DurableNode(str(tmp_path / "first"), [])
    play(RandomLog(13).start(), first, 40)
    sender, receiver, wrong = Sender(first, calls, world), Receiver(tmp_path / "second", calls), []

    def encode(frozen, *rest):
        raw = encode_state(frozen, *rest)
        if wrong:
            return raw
        wrong.append(frozen)
        wire = msgspec.msgpack.decode(raw, type=StateWire)
        change(wire)
        return msgspec.msgpack.encode(wire)

    monkeypatch.setattr("lastgood_server.cluster.transfer.source.encode_state", encode)
    await receiver.install(sender, 10)
    assert wrong and receiver.registry.counters.snap_save_failures == 1
    same(receiver.node, first)
    assert_only_windows_live(receiver.node)


class Tight:
    """A disk that says what is free by a list, the last value for ever."""

    def __init__(self, disk, free):
        self._disk, self._free = disk, free

    def free_bytes(self, folder):
        return self._free.pop(0) if len(self._free) > 1 else self._free[0]

    def __getattr__(self, name):
        return getattr(self._disk, name)


async def test_disk_space_check_adds_little_overhead_for_undo_records(world, tmp_path, calls):
    rng = random.Random(5)
    first = DurableNode(str(tmp_path / "first"), [])
    first.apply(CreateSpaceOp("s", policy={"undo_bytes": 60_000}), now_ms=1)
    for _ in range(12):
        first.apply(Tx("s", [(0, memoryview(rng.randbytes(4096)))]), now_ms=2)
    sender = Sender(first, calls, world)
    receiver = Receiver(tmp_path / "second", calls)
    segment_bytes = receiver.node.storage.undo.config.segment_bytes
    records_bytes = 11 * 4096  # what all writes but the first found
    enough = 2 * records_bytes + records_bytes // 4 + segment_bytes  # they wait in the progress file first
    receiver.fetcher._disk = Tight(receiver.node.disk, [records_bytes // 2, enough])
    await receiver.install(sender, 13)
    assert receiver.registry.counters.snap_save_failures == 1  # too little at first, then enough
    same(receiver.node, first)


async def until(holds):
    async with asyncio.timeout(60):
        while not holds():
            await asyncio.sleep(0.01)


async def test_transfer_on_a_full_disk_releases_the_checkpoint_and_fetches_a_newer_one(
    world, tmp_path, calls, monkeypatch
):
    monkeypatch.setattr("lastgood_server.cluster.transfer.fetcher.DISK_FULL_RETRY_S", 0.05)
    first = DurableNode(str(tmp_path / "first"), [])
    first.apply(CreateSpaceOp("large"), CreateSpaceOp("small"), now_ms=1)
    first.apply(Tx("large", [(0, memoryview(random.Random(1).randbytes(2 << 20)))]), Tx("small", [(0, b"x")]), now_ms=2)
    sender, receiver = Sender(first, calls, world), Receiver(tmp_path / "second", calls)
    receiver.fetcher._disk = Tight(receiver.node.disk, [1 << 20])
    task = asyncio.create_task(receiver.install(sender, 2))
    await until(lambda: [row.state for row in sender.registry.rows()] == ["waiting"])
    await until(lambda: sender.source._last_checkpoint.checkpoint() is None and receiver.fetcher.list_entry.is_stuck)
    assert "no room" in receiver.registry.rows()[0].reason
    assert receiver.node.heaps.get(4096).slots * 4096 <= 1 << 20  # a heap would never give it back
    first.apply(DeleteSpaceOp("large"), now_ms=3)
    first.apply(PurgeOp(), now_ms=4)
    await task
    same(receiver.node, first)
    assert [(row.state, row.reason) for row in receiver.registry.rows()] == [("done", None)]


async def test_commit_on_a_full_disk_frees_its_undo_segments(world, tmp_path, calls, monkeypatch):
    monkeypatch.setattr("lastgood_server.cluster.transfer.fetcher.DISK_FULL_RETRY_S", 0.01)
    first, sizes = DurableNode(str(tmp_path / "first"), []), []
    first.apply(CreateSpaceOp("s"), now_ms=1)
    for fill in b"abc":
        first.apply(Tx("s", [(0, memoryview(bytes([fill]) * 20_000))]), now_ms=2)

    def full_thrice(step):
        if step == "undo synced" and len(sizes) < 3:
            sizes.append(receiver.node.storage.undo.bytes_allocated)
            raise CheckpointDiskFull("no space left")

    receiver = Receiver(tmp_path / "second", calls, fault=full_thrice)
    receiver.fetcher._wait_for_disk_space = lambda *_: None
    await receiver.install(Sender(first, calls, world), 4)
    same(receiver.node, first)
    assert sizes[2] == sizes[1]


async def test_stuck_transfer_is_abandoned_when_the_log_catches_up(world, tmp_path, calls):
    first, receiver = DurableNode(str(tmp_path / "first"), []), Receiver(tmp_path / "second", calls)
    play(RandomLog(11).start(), first, 9)
    task = asyncio.create_task(receiver.install(Sender(DurableNode(str(tmp_path / "empty"), []), calls, world), 10))
    await until(lambda: [row.state for row in receiver.registry.rows()] == ["retrying"])
    await until(
        lambda: "it has applied the log up to 1, and 10 is needed" in (receiver.registry.rows()[0].reason or "")
    )
    for index, raw in enumerate(first.log, 1):
        receiver.node._apply(index, raw)
    assert (await task).index == 10
    assert [(row.state, row.reason[:8]) for row in receiver.registry.rows()] == [("failed", "given up")]
    assert not receiver.fetcher._store.exists


async def test_unfinished_transfer_is_discarded_after_catching_up_from_the_log(tmp_path, calls):
    first = DurableNode(str(tmp_path / "first"), [])
    play(RandomLog(12).start(), first, 40)
    receiver = Receiver(tmp_path / "second", calls)
    receiver.fetcher._store.open()
    receiver.fetcher._store.set_transfer_id("t")
    receiver.node.close()
    again = Receiver(tmp_path / "second", calls, list(first.log))
    assert again.fetcher._store.exists
    again.fetcher.discard_unfinished_transfer()
    assert not again.fetcher._store.exists
    same(again.node, first)


STEPS = ["frozen", "hashed", "heaps synced", "undo synced", "written leaf", "written space", "before commit",
         "committed", "released"]  # fmt: skip


class Cut(BaseException):
    """The process is killed here."""


@pytest.mark.parametrize("step", slow_except(STEPS[::4], STEPS))
async def test_a_kill_at_any_step_of_the_commit_leaves_the_old_state_or_the_new(world, tmp_path, calls, step):
    random_log = RandomLog(21).start()
    first = DurableNode(str(tmp_path / "first"), [])
    play(random_log, first, 60)
    old_log = list(first.log)
    armed = []

    def fault(name):
        if armed and name == step:
            raise Cut

    receiver = Receiver(tmp_path / "second", calls, list(old_log), fault)
    assert receiver.node.checkpoint()
    play(random_log, first, 30)
    sender = Sender(first, calls, world)
    armed.append(True)
    with pytest.raises(Cut):
        await receiver.install(sender, 90)
    receiver.node.close()
    new = step in ("committed", "released")
    again = Receiver(tmp_path / "second", calls, list(first.log) if new else list(old_log))
    assert again.node.replayed == 0
    same(again.node, first if new else DurableNode(str(tmp_path / "old"), list(old_log)))
    if not new:
        await again.install(sender, 90)
        same(again.node, first)
        assert sender.registry.rows()[0].done_bytes == 0, "a verified page was asked for twice"
    await goes_on_alike(tmp_path, random_log, first, again.node)

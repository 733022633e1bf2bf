"""A node that recovers from its checkpoint and log has the same state as one that never restarted."""

import errno

import pytest

from lastgood_server.chaos.sim.disk import SimDisk, SimFile
from lastgood_server.node.checkpoint.ballast import Ballast
from lastgood_server.node.checkpoint.recovery import load_checkpoint
from lastgood_server.node.checkpoint.row_index import RowIndex
from lastgood_server.node.checkpoint.rows import CHECKPOINT_VERSION, LEAF, TABLES, unpack_leaf_ids
from lastgood_server.node.checkpoint.store import CheckpointDiskFull, CheckpointStore
from lastgood_server.node.log.commands import (
    CreateSpaceOp,
    JointTx,
    OpenSessionOp,
    PinSnapshotOp,
    RollbackOp,
    SessionRequestId,
    TakeSnapshotsOp,
    Tick,
    Tx,
)
from lastgood_server.node.log.limits import StateLimits
from lastgood_server.node.state import restore as node_restore
from lastgood_server.node.undo import window
from lastgood_server.wal.checks import Corrupt, FailStop, InvariantViolation
from lastgood_server.wal.disk import RealDisk
from tests.compat.random_log import RandomLog
from tests.tiers import slow_after, slow_except
from tests.unit.node.durable import DurableNode, everything, same

UNPACKED_OFFSET = 100 * 4096  # a space with a page this far into a leaf is not packed into one row


def write(name: str, offset: int, text: bytes) -> Tx:
    return Tx(name, [(offset, memoryview(text))])


@pytest.mark.parametrize("seed", slow_after(1, range(6)))
def test_recovered_state_equals_full_replay(tmp_path, seed):
    """Checkpoints at random moments, crashes at random moments; each life goes on where the last one stopped."""
    random_log = RandomLog(seed).start()
    log = []
    node = DurableNode(str(tmp_path / "n"), log)
    for _ in range(120):
        random_log.step(node)
        if random_log.rng.random() < 0.1:
            assert node.checkpoint()
        if random_log.rng.random() < 0.05:
            node.close()
            node = DurableNode(str(tmp_path / "n"), log)
            assert node.replayed == len(log) - (node.storage.base.index if node.storage.base else 0)
    node.close()
    node = DurableNode(str(tmp_path / "n"), log)
    same(node, DurableNode(str(tmp_path / "fresh"), list(log)))


STEPS = ["frozen", "hashed", "heaps synced", "undo synced", "written leaf", "written window", "before commit",
         "committed", "released"]  # fmt: skip


class Cut(BaseException):
    """The power goes here."""


@pytest.mark.parametrize("step", slow_except(STEPS[::4], STEPS))
def test_state_survives_power_failure_at_every_checkpoint_step(tmp_path, step):
    """Heaps and undo log lose what was not synced, LMDB has what it has committed; writes go on meanwhile."""
    random_log = RandomLog(7).start()
    log = []
    disk = SimDisk(7)
    armed = False

    def fault(found: str) -> None:
        if armed and found == step:
            raise Cut

    node = DurableNode("/n", log, disk=disk, fault=fault, checkpoint_directory=str(tmp_path / "lmdb"))
    for life in range(5):
        armed = False
        for _ in range(12):
            random_log.step(node)
        assert node.checkpoint()
        base = len(log)
        for _ in range(12):
            random_log.step(node)
        assert node.checkpointer.start()
        for _ in range(3):
            random_log.step(node)  # while the checkpoint is on its way
        armed = True
        with pytest.raises(Cut):
            node.work()
        disk.power_cut()
        disk.restart(keep=0.5, torn=0.5)
        node.close()
        armed = False
        node = DurableNode("/n", log, disk=disk, fault=fault, checkpoint_directory=str(tmp_path / "lmdb"))
        committed = STEPS.index(step) >= STEPS.index("committed")
        assert node.storage.base.index == (base + 12 if committed else base)
        same(
            node,
            DurableNode(f"/fresh{life}", list(log), disk=disk, checkpoint_directory=str(tmp_path / f"fresh{life}")),
        )
    node.close()


def test_power_failure_check_detects_missing_sync(tmp_path):
    """The canary: without the sync of heaps and undo log the same cut loses pages, and recovery or reading says so."""
    found = 0
    for seed in range(4):
        random_log = RandomLog(seed).start()
        log = []
        disk = SimDisk(seed)
        node = DurableNode("/n", log, disk=disk, checkpoint_directory=str(tmp_path / f"lmdb{seed}"))
        node.heaps.sync = lambda: None
        node.storage.undo.sync = lambda mark: None
        for _ in range(30):
            random_log.step(node)
        node.checkpoint()
        disk.power_cut()
        disk.restart(keep=0, torn=0)
        node.close()
        try:
            node = DurableNode("/n", log, disk=disk, checkpoint_directory=str(tmp_path / f"lmdb{seed}"))
            everything(node)
        except Exception:
            found += 1
    assert found == 4


def test_slots_of_the_durable_checkpoint_are_not_reused(tmp_path):
    """Invariant 3: after a checkpoint everything is overwritten, and the checkpoint still reads as it was."""
    log = []
    node = DurableNode(str(tmp_path / "n"), log)
    node.apply(CreateSpaceOp("a"), now_ms=1)
    for page in range(20):
        node.apply(write("a", page * 4096, b"old%d" % page * 100), now_ms=1)
    node.checkpoint()
    expected = everything(node)["spaces"]
    for _ in range(30):
        for page in range(20):
            node.apply(write("a", page * 4096, b"new" * 1000), now_ms=1)
    node.heaps.sync()
    node.close()
    again = DurableNode(str(tmp_path / "n"), log[: node.durable[-1]])
    assert again.replayed == 0
    assert everything(again)["spaces"] == expected


def test_only_differences_are_written(tmp_path):
    """1,000 pages in 4 leaves and 50 spaces; one page changes: one leaf is written, one space, one window piece."""
    puts: list[int] = []
    node = DurableNode(str(tmp_path / "n"), [])
    store = node.storage.store
    fill = store._write_rows

    def counted(txn, table, rows):
        if rows is not None:
            rows = list(rows)
            puts.append((table, len(rows)))
        return fill(txn, table, rows)

    store._write_rows = counted
    for number in range(50):
        node.apply(CreateSpaceOp(f"s{number:02}"), write(f"s{number:02}", 0, b"x"), now_ms=1)
    node.apply(write("s00", 0, b"y" * (1000 * 4096)), now_ms=1)
    node.checkpoint()
    assert dict(puts)["leaf"] == 4, "a packed space has no separate leaf"
    assert sum(count for table, count in puts if table == "space") == 50
    puts.clear()
    node.apply(write("s00", 300 * 4096, b"z"), now_ms=1)
    node.checkpoint()
    assert [(table, count) for table, count in puts if count] == [
        ("leaf", 2),
        ("space", 1),
        ("window", 1),
        ("blob", 1),
        ("clock", 1),
        ("state", 1),
    ]  # fmt: skip  (one leaf written, the one before it deleted)


def test_the_map_grows_on_demand(tmp_path):
    store = CheckpointStore(str(tmp_path / "c"), TABLES, map_bytes=1 << 18)
    rows = [(b"%d" % number, bytes([number]) * 9_000) for number in range(200)]
    store.write(lambda: [(LEAF, rows)])
    assert store.map_bytes > 1_800_000
    assert sorted(store.rows(LEAF)) == sorted(rows)
    store.close()
    again = CheckpointStore(str(tmp_path / "c"), TABLES, map_bytes=1 << 18)
    assert again.map_bytes > again.used_bytes > 1_800_000
    again.write(lambda: [(LEAF, None), (LEAF, rows[:1])])
    assert list(again.rows(LEAF)) == rows[:1]


def test_invalid_lmdb_file_is_reported_as_corrupt(tmp_path):
    (tmp_path / "c").mkdir()
    (tmp_path / "c" / "data.mdb").write_bytes(b"something else" * 1000)
    with pytest.raises(Corrupt) as damage:
        CheckpointStore(str(tmp_path / "c"), TABLES)
    assert damage.value.path.endswith("data.mdb")


def test_full_disk_releases_ballast_and_retries_checkpoint(tmp_path):
    """The disk is full until the ballast goes."""
    random_log = RandomLog(4).start()
    node = DurableNode(str(tmp_path / "n"), [])
    ballast = node.storage.ballast = Ballast(RealDisk(), str(tmp_path / "ballast"), 100_000)
    assert ballast.refill() and ballast.refill() and ballast.held_bytes == 100_000
    write_rows = node.storage.store.write
    tries = []

    def write_when_there_is_room(writer):
        tries.append(ballast.held_bytes)
        if ballast.held_bytes:
            raise CheckpointDiskFull("No space left on device")
        write_rows(writer)

    node.storage.store.write = write_when_there_is_room
    for _ in range(20):
        random_log.step(node)
    node.checkpoint()
    assert tries == [100_000, 0]
    assert node.checkpointer.failures == 0 and node.storage.base.index == len(node.log)
    assert ballast.held_bytes == 100_000


def test_full_disk_keeps_previous_checkpoint_and_next_one_is_complete(tmp_path):
    random_log = RandomLog(3).start()
    log = []
    full = False

    def fault(step: str) -> None:
        if full and step == "before commit":
            raise OSError(errno.ENOSPC, "No space left on device")

    node = DurableNode(str(tmp_path / "n"), log, fault=fault)
    for _ in range(30):
        random_log.step(node)
    node.checkpoint()
    first = node.storage.base
    full = True
    for _ in range(30):
        random_log.step(node)
    assert node.checkpointer.start()
    node.work()
    assert node.storage.base == first and node.checkpointer.failures == 1 and not node.checkpointer.running
    full = False
    for _ in range(10):
        random_log.step(node)
    node.checkpoint()
    for _ in range(10):
        random_log.step(node)
    node.checkpoint()
    node.close()
    again = DurableNode(str(tmp_path / "n"), log)
    assert again.replayed == 0
    same(again, DurableNode(str(tmp_path / "fresh"), list(log)))


def test_a_failed_sync_ends_the_process(tmp_path):
    disk = SimDisk()
    node = DurableNode("/n", [], disk=disk, checkpoint_directory=str(tmp_path / "lmdb"))
    node.apply(CreateSpaceOp("a"), write("a", 0, b"x"), now_ms=1)
    disk.fail_sync = lambda path: "heap" in path
    assert node.checkpointer.start()
    with pytest.raises(FailStop):
        node.work()
    assert node.storage.base is None


def test_write_back_error_is_fatal_even_if_sync_would_succeed(tmp_path, monkeypatch):
    """The kernel reports it once: to whoever asks first."""
    node = DurableNode("/n", [], disk=SimDisk(), checkpoint_directory=str(tmp_path / "lmdb"))
    node.apply(CreateSpaceOp("a"), write("a", 0, b"x"), now_ms=1)

    def fails(file, offset, nbytes, wait):
        raise OSError(errno.EIO, "planted", file.path)

    monkeypatch.setattr(SimFile, "write_back", fails)
    with pytest.raises(FailStop):
        node.checkpoint()
    assert node.storage.base is None


def test_checkpoint_is_skipped_without_new_entries(tmp_path):
    node = DurableNode(str(tmp_path / "n"), [], level=1)  # has no entry yet
    assert not node.checkpointer.start()
    node.apply(CreateSpaceOp("a"), now_ms=1)
    assert node.checkpointer.start() and not node.checkpointer.start()
    node.work()
    assert node.durable == [1] and not node.checkpointer.start()


def test_equal_states_have_equal_digests(tmp_path):
    """Whatever was checkpointed when, and whether a node was restarted: the digest is that of the content."""
    random_log = RandomLog(5).start()
    log = []
    one = DurableNode(str(tmp_path / "one"), log)
    for _ in range(60):
        random_log.step(one)
        if random_log.rng.random() < 0.2:
            one.checkpoint()
    one.apply(Tick(), now_ms=random_log.replay.now_ms)
    one.checkpoint()
    two = DurableNode(str(tmp_path / "two"), list(log[:40]))
    two.checkpoint()
    two.close()
    two = DurableNode(str(tmp_path / "two"), list(log))
    two.checkpoint()
    assert one.checkpointer.base == two.checkpointer.base
    one.apply(write("zz", 0, b"refused"), now_ms=random_log.replay.now_ms)
    one.checkpoint()
    assert one.checkpointer.base.digest != two.checkpointer.base.digest


def test_an_install_replaces_everything(tmp_path):
    """The state of `sender` is put into `receiver`'s own heaps and undo log, and made its newest checkpoint."""
    random_log = RandomLog(11).start()
    log = []
    sender = DurableNode(str(tmp_path / "sender"), log)
    for _ in range(80):
        random_log.step(sender)
    sender.checkpoint()
    receiver = DurableNode(str(tmp_path / "receiver"), log[:20])
    receiver.checkpoint()
    # As a transfer does it: the same slots and positions, since the files are copied.
    copy = DurableNode(str(tmp_path / "copy"), list(log))
    image = copy.machine.freeze(whole=True)
    checkpointer = copy.checkpointer
    base = sender.checkpointer.base
    run = checkpointer.begin_install(image, prev_index=base.prev_index, prev_term=1, digest=base.digest)
    with pytest.raises(InvariantViolation):
        checkpointer.begin_install(image, prev_index=1, prev_term=1, digest=b"")
    checkpointer.commit_install(run)
    checkpointer.finish_install(run)
    assert checkpointer.base == base
    same(copy, sender)
    for _ in range(20):
        random_log.step(copy)
    copy.checkpoint()
    copy.close()
    same(DurableNode(str(tmp_path / "copy"), copy.log), DurableNode(str(tmp_path / "fresh"), copy.log))


def test_checkpoint_records_session_use_by_retry(tmp_path):
    log = []
    node = DurableNode(str(tmp_path / "n"), log)
    node.apply(CreateSpaceOp("a"), OpenSessionOp(), now_ms=1)
    tx = Tx("a", [(0, memoryview(b"x"))], ident=SessionRequestId(1, 1, 1))
    node.apply(tx, now_ms=10)
    node.checkpoint()
    node.apply(tx, now_ms=8_000)
    node.checkpoint()
    node.close()
    again = DurableNode(str(tmp_path / "n"), log)
    assert again.replayed == 0 and again.machine.registry.idempotency.sessions[1].used_ms == 8_000


def test_thin_undo_segments_are_copied_forward(tmp_path):
    """A window that stays for ever in an old segment does not keep the segment."""
    log = []
    node = DurableNode(str(tmp_path / "n"), log)
    node.apply(CreateSpaceOp("quiet"), CreateSpaceOp("busy"), now_ms=1)
    node.apply(write("quiet", 0, b"first"), now_ms=1)
    node.apply(write("quiet", 0, b"second"), now_ms=1)
    for number in range(200):
        node.apply(write("busy", 0, b"%04d" % number * 200), now_ms=1)
        if number % 20 == 19:
            node.checkpoint()
    assert node.storage.undo.bytes_allocated <= 6 * 16_384
    node.close()
    node = DurableNode(str(tmp_path / "n"), log)
    node.apply(RollbackOp("quiet", to_lvc=1), now_ms=1)
    assert node.machine.read("quiet", 0, None).data == b"first"


def test_undo_window_is_recovered_from_its_chunks(tmp_path):
    log = []
    node = DurableNode(str(tmp_path / "n"), log)
    node.apply(CreateSpaceOp("a"), write("a", UNPACKED_OFFSET, b"x"), now_ms=1)
    for number in range(90):
        node.apply(write("a", 0, b"%d" % number), now_ms=1)
        node.checkpoint()
        pieces = node.storage.row_index.spaces[1].chunks
        assert len(pieces) <= 33 and sum(rows for _, rows in pieces) <= 33 + 20
    row_index = node.storage.row_index
    node.close()
    again = DurableNode(str(tmp_path / "n"), log)
    assert [row.log_seq for row in again.machine.wal("a", limit=100)] == list(range(72, 92))
    assert facts(again.storage.row_index) == facts(row_index)


def facts(row_index: RowIndex) -> tuple[object, ...]:
    spaces = {uid: (space.snapshots, space.retained, space.chunks) for uid, space in row_index.spaces.items()}
    owners = {owner: sorted(unpack_leaf_ids(ids)) for owner, ids in row_index.leaf_ids_by_page_table.items()}
    return row_index.next_leaf_id, row_index.leaf_refs, owners, spaces


@pytest.mark.parametrize("seed", range(3))
def test_ledger_matches_stored_rows(tmp_path, seed):
    random_log = RandomLog(seed + 50).start()
    node = DurableNode(str(tmp_path / "n"), [])
    for _ in range(15):
        for _ in range(8):
            random_log.step(node)
        node.checkpoint()
        loaded = load_checkpoint(node.storage.store, node.heaps)
        assert facts(loaded.row_index) == facts(node.storage.row_index)
        del loaded


def test_corrupt_row_is_reported_with_its_table(tmp_path):
    node = DurableNode(str(tmp_path / "n"), [])
    node.apply(CreateSpaceOp("a"), write("a", UNPACKED_OFFSET, b"x"), TakeSnapshotsOp(["a"]), now_ms=1)
    node.checkpoint()
    store = node.storage.store
    for table in ("leaf", "space", "snapshot", "window", "blob", "event", "state"):
        key, value = next((bytes(key), bytes(value)) for key, value in store.rows(table))
        bad = value[:-5] + bytes([value[-5] ^ 1]) + value[-4:]
        store.write(lambda table=table, key=key, bad=bad: [(table, [(key, bad)])])
        with pytest.raises(Corrupt) as damage:
            load_checkpoint(store, node.heaps)
        assert f"#{table}/" in damage.value.path
        store.write(lambda table=table, key=key, value=value: [(table, [(key, value)])])
    assert load_checkpoint(store, node.heaps).header.checkpoint_version == CHECKPOINT_VERSION


def test_rejection_message_is_identical_after_restart(tmp_path):
    """It is kept under a key, so it is replicated state: a policy of whole numbers comes back as one of fractions."""
    log: list[bytes] = []
    node = DurableNode(str(tmp_path / "n"), log)
    node.apply(CreateSpaceOp("a", policy={"interval_s": 0, "dirty_ratio": 1}), now_ms=1)
    assert node.checkpoint()
    asked = CreateSpaceOp("a", policy={"interval_s": 5, "dirty_ratio": 0.5})
    before = node.apply(asked, now_ms=2)
    del log[-1]
    node.close()
    node = DurableNode(str(tmp_path / "n"), log)
    assert node.replayed == 0
    after = node.apply(asked, now_ms=2)
    assert before == after and "policy.interval_s 0.0" in before[0].detail


def test_install_on_full_disk_leaves_stored_state_intact(tmp_path):
    """It shares leaves with the state here, which goes on if the log is faster: its checkpoints could not be read."""
    log: list[bytes] = []
    full = False

    def fault(step: str) -> None:
        if full and step == "before commit":
            raise OSError(errno.ENOSPC, "No space left on device")

    node = DurableNode(str(tmp_path / "n"), log, fault=fault)
    node.apply(CreateSpaceOp("a"), Tx("a", [(0, memoryview(b"one"))]), TakeSnapshotsOp(["a"]), now_ms=1)
    node.checkpoint()
    run = node.checkpointer.begin_install(node.machine.freeze(whole=True), prev_index=0, prev_term=1, digest=b"d")
    full = True
    with pytest.raises(CheckpointDiskFull):
        node.checkpointer.commit_install(run)
    node.checkpointer.abort_install()
    full = False
    node.apply(PinSnapshotOp("a", "1"), now_ms=1)
    node.checkpoint()
    for text in (b"two", b"six"):
        node.apply(Tx("a", [(0, memoryview(text))]), now_ms=1)
        node.checkpoint()
    node.close()
    again = DurableNode(str(tmp_path / "n"), log)
    assert again.machine.read("a", 0, None, snapshot="1").data == b"one"


def test_history_read_restarts_after_install(tmp_path, monkeypatch):
    """Its undo records had gone, which was taken for damage: the node gave the state up that had just come."""
    monkeypatch.setattr(window, "READ_BATCH_BYTES", 10_000)
    node = DurableNode(str(tmp_path / "n"), [], limits=StateLimits())
    node.apply(CreateSpaceOp("a"), now_ms=1)
    for number in range(400):
        node.apply(Tx("a", [(10 * number, memoryview(b"x" * 300))]), now_ms=1)
    slices = node.machine.version_reader.pin_version_in_slices("a", 100)
    assert next(slices) is None
    image, undo = node.machine.freeze(whole=True), node.storage.undo
    for number, pieces in image.blobs.items():  # as a transfer does it: all records are written anew
        image.blobs[number] = [(undo.append(undo.read(position)), nbytes) for position, nbytes in pieces]
    run = node.checkpointer.begin_install(image, prev_index=0, prev_term=1, digest=b"d")
    node.checkpointer.commit_install(run)
    node.checkpointer.finish_install(run)
    pinned = next(found for found in slices if found is not None)
    assert pinned.lvc == 100 and pinned.size == 99 * 10 + 300


def test_install_builds_spaces_on_worker_thread(tmp_path, monkeypatch):
    """However many spaces it has: none is made while the loop stands."""
    log: list[bytes] = []
    source = DurableNode(str(tmp_path / "source"), log)
    source.apply(*[CreateSpaceOp(f"s{number}") for number in range(30)], now_ms=1)
    source.apply(*[write(f"s{number}", UNPACKED_OFFSET, b"x") for number in range(30)], now_ms=1)
    node = DurableNode(str(tmp_path / "node"), list(log))
    made: list[int] = []
    restore = node_restore._restore_space
    monkeypatch.setattr(node_restore, "_restore_space", lambda *rest: made.append(1) or restore(*rest))
    checkpointer = node.checkpointer
    run = checkpointer.begin_install(node.machine.freeze(whole=True), prev_index=0, prev_term=1, digest=b"d")
    checkpointer.commit_install(run)
    assert len(made) == 30
    checkpointer.finish_install(run)
    assert len(made) == 30 and node.storage.base.index == len(log)
    same(node, source)


@pytest.mark.parametrize("offset", [0, UNPACKED_OFFSET])
def test_checkpoint_contains_every_part_of_an_atomic_save(tmp_path, offset):
    names = ["seller", "buyer", "bank"]
    node = DurableNode(str(tmp_path), [])
    node.apply(*map(CreateSpaceOp, names), *[write(name, offset, b"old") for name in names], now_ms=1)
    node.checkpoint()
    node.apply(JointTx([write(name, offset, b"new") for name in names], "7" * 32), now_ms=2)
    node.checkpoint()
    node.close()
    restarted = DurableNode(str(tmp_path), node.log)
    assert [restarted.machine.read(name, offset, None).data for name in names] == [b"new"] * 3

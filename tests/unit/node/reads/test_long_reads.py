"""Long reads yield to other work. Concurrent changes leave their results intact or cause a specific refusal."""

import itertools
import math
import random

import pytest

from lastgood_server.node.log.commands import (
    AdoptOp,
    CreateSpaceOp,
    DeleteCopyOp,
    DeleteSpaceOp,
    OpenUpdateOp,
    RollbackOp,
    StagePart,
    TakeSnapshotsOp,
    Tick,
    Tx,
    encode_command,
)
from lastgood_server.node.log.limits import StateLimits
from lastgood_server.node.log.results import Refusal
from lastgood_server.node.machine import SPARE_BYTES
from lastgood_server.node.pages.page_table import BATCH_LEAVES
from lastgood_server.node.reads import changed_since
from lastgood_server.node.reads.long_reads import run_to_completion
from lastgood_server.node.reads.pinned import PinnedVersion
from lastgood_server.node.rollback import small_records, undo_records
from lastgood_server.node.state.registry import SNAPSHOT_INTERVAL
from lastgood_server.node.undo import window
from lastgood_server.node.undo.window import CHUNK_BYTES, SLICE_BYTES
from tests.unit.node.rig import Rig

WRITES = 300
LEAVES = 612
PAGE = 4096


def write(rig: Rig, chance: random.Random) -> None:
    offset = chance.randrange(40 * PAGE)
    rig.one(Tx("a", [(offset, memoryview(chance.randbytes(chance.randrange(1, 6000))))]))


@pytest.fixture
def rig(monkeypatch: pytest.MonkeyPatch) -> Rig:
    """A space with a row of writes, a snapshot in the middle. Its records are read in a dozen pieces."""
    monkeypatch.setattr(window, "READ_BATCH_BYTES", 64 << 10)
    made, chance = Rig(limits=StateLimits(undo_records_max=WRITES)), random.Random(7)
    made.one(CreateSpaceOp("a"))
    for number in range(WRITES):
        write(made, chance)
        if number == WRITES // 2:
            made.one(TakeSnapshotsOp(["a"], label="middle"))
    return made


def drive(rig: Rig, slices, between=None):
    """Runs slices to their answer; `between` after each. The answer and how many slices it took."""
    for count, found in enumerate(slices):
        if found is not None:
            return found, count
        if between is not None:
            between()
    raise AssertionError("no answer")


def test_older_state_is_unaffected_by_concurrent_changes(rig: Rig) -> None:
    lvc, chance = rig.machine.space("a").lvc - 200, random.Random(8)
    expected = rig.bytes_of("a", at_lvc=lvc)
    pinned, count = drive(rig, rig.machine.version_reader.pin_version_in_slices("a", lvc), lambda: write(rig, chance))
    assert isinstance(pinned, PinnedVersion)
    assert count > 3
    assert (pinned.lvc, pinned.read(0, pinned.size)) == (lvc, expected)
    assert rig.bytes_of("a", at_lvc=lvc) == expected


def test_read_is_refused_if_a_needed_record_is_dropped(rig: Rig) -> None:
    lvc, chance = rig.machine.space("a").lvc - WRITES + 20, random.Random(9)
    slices = rig.machine.version_reader.pin_version_in_slices("a", lvc)
    found, _ = drive(rig, slices, lambda: [write(rig, chance) for _ in range(20)])
    assert isinstance(found, Refusal)
    assert found.code == "outside_window"


def test_read_of_a_restorable_space_completes_after_its_deletion(rig: Rig) -> None:
    lvc = rig.machine.space("a").lvc - 200
    expected = rig.bytes_of("a", at_lvc=lvc)
    version, _ = drive(
        rig, rig.machine.version_reader.pin_version_in_slices("a", lvc), lambda: rig.one(DeleteSpaceOp("a"))
    )
    assert version.read(0, version.size) == expected


def test_space_purged_during_a_read_is_not_found(rig: Rig) -> None:
    slices = rig.machine.version_reader.pin_version_in_slices("a", rig.machine.space("a").lvc - 200)
    found, _ = drive(rig, slices, lambda: rig.one(DeleteCopyOp("a")))
    assert isinstance(found, Refusal)
    assert found.code == "not_found"


def test_dry_run_and_diff_use_the_state_at_their_start(rig: Rig) -> None:
    chance = random.Random(10)
    to_lvc = RollbackOp("a", to_lvc=rig.machine.space("a").lvc - 100)
    expected_preview = run_to_completion(rig.machine.rollback_reader.dry_run_in_slices(to_lvc))
    first, count = drive(rig, rig.machine.rollback_reader.dry_run_in_slices(to_lvc), lambda: write(rig, chance))
    assert (first, count > 3) == (expected_preview, True)
    expected_diff = run_to_completion(rig.machine.version_reader.diff_refs_in_slices("a", "1", "live"))
    second, _ = drive(rig, rig.machine.version_reader.diff_refs_in_slices("a", "1", "live"), lambda: write(rig, chance))
    assert second == expected_diff


def test_versions_are_listed_newest_first() -> None:
    rig = Rig(limits=StateLimits(undo_records_max=6))
    rig.one(CreateSpaceOp("a"))
    for _ in range(6):
        rig.one(Tx("a", [(0, b"abc"), (9, b"x")], tx_id="mine"))
    rig.one(RollbackOp("a", to_lvc=4))

    def listed(**asked):
        return drive(rig, rig.machine.version_reader.list_versions_in_slices("a", **asked))[0]

    top, *writes = listed()
    assert (top.lvc, top.kind, top.to_lvc, top.bytes, top.size) == (7, "rollback", 4, 0, 10)
    assert [(row.lvc, row.kind, row.tx_id, row.bytes, row.size) for row in writes] == [
        (lvc, "write", "mine", 4, 10) for lvc in (6, 5, 4, 3, 2)
    ]
    assert [row.lvc for row in listed(before=7, step=2)] == [6, 4, 2]
    assert [row.lvc for row in listed(step=3, limit=2)] == [7, 4]
    assert listed(before=2) == []


def test_version_list_ends_at_concurrently_dropped_records(rig: Rig) -> None:
    newest, chance = rig.machine.space("a").lvc, random.Random(11)
    found, _ = drive(
        rig, rig.machine.version_reader.list_versions_in_slices("a", limit=1000), lambda: write(rig, chance)
    )
    assert [row.lvc for row in found] == list(range(newest, newest - len(found), -1))
    assert 100 < len(found) < WRITES
    slices = rig.machine.version_reader.list_versions_in_slices("a")
    assert next(slices) is None
    rig.one(DeleteCopyOp("a"))
    assert len(drive(rig, slices)[0]) == 1
    assert drive(rig, rig.machine.version_reader.list_versions_in_slices("a"))[0].code == "not_found"


def test_abandoned_read_releases_its_slots(rig: Rig) -> None:
    heap = rig.machine.registry.by_name["a"].heap
    heap.collect()
    before = heap.free_slots
    slices = rig.machine.version_reader.pin_version_in_slices("a", rig.machine.space("a").lvc - 200)
    for _ in range(3):
        assert next(slices) is None
    del slices
    heap.collect()
    assert heap.free_slots >= before


def scattered() -> Rig:
    """A space with a page in each of many leaves."""
    made = Rig()
    made.one(CreateSpaceOp("a"))
    made.one(Tx("a", [(n << 20, memoryview(b"x%d" % n)) for n in range(LEAVES)]))
    return made


def test_truncation_of_many_leaves_runs_in_slices() -> None:
    """20,000 pages far apart kept the loop for half a second. The state is the same either way."""
    lower = encode_command([Tx("a", [(5, memoryview(b"y"))], size=(7 << 20) + 1)], stamp_ms=1000, wall_ms=0)
    rig, other = scattered(), scattered()
    full = rig.machine.space("a")
    sliced: list[int] = []
    at_once: list[int] = []
    done = rig.apply_raw(lower, sliced)
    assert len(sliced) > 4
    other.machine._monotonic_ms = lambda: 0.0  # a machine that is so quick that it needs none
    assert other.apply_raw(lower, at_once) == done
    assert not at_once
    assert rig.machine.space("a") == other.machine.space("a")
    assert (rig.machine.space("a").pages, rig.machine.space("a").size) == (8, (7 << 20) + 1)
    assert rig.machine.pages("a", limit=1000) == other.machine.pages("a", limit=1000)
    for made in (rig, other):
        made.one(RollbackOp("a", to_lvc=1))
        assert (made.machine.space("a").pages, made.machine.space("a").size) == (full.pages, full.size)
        assert made.machine.read("a", 500 << 20, 4).data == b"x500"


@pytest.mark.parametrize(
    "then",
    [TakeSnapshotsOp(["a"]), RollbackOp("a", snapshot="1"), OpenUpdateOp("v2", 1000, ["a"]), AdoptOp("a", "b", "1")],
    ids=["snapshot", "rollback", "update", "adopt"],
)
def test_freezing_a_table_after_a_rollback_runs_in_slices(then) -> None:
    """The rollback leaves the making of its leaves to whoever looks: 0.4 s in one step for 20,000 of them."""
    rig = scattered()
    rig.one(TakeSnapshotsOp(["a"]))
    rig.apply(CreateSpaceOp("b", from_space="a", from_snapshot="1"), TakeSnapshotsOp(["b"]))
    rig.one(Tx("a", [(n << 20, memoryview(b"new")) for n in range(LEAVES)]))
    rig.one(RollbackOp("a", snapshot="1"))
    steps: list[int] = []
    (done,) = rig.apply_raw(encode_command([then], stamp_ms=1000, wall_ms=0), steps)
    assert not isinstance(done, Refusal)
    assert len(steps) > 3
    assert rig.machine.read("a", 500 << 20, 4).data == b"x500"


@pytest.mark.parametrize(
    "begin",
    [
        lambda machine: machine.version_reader.pin_version_in_slices("a", machine.space("a").lvc),
        lambda machine: machine.version_reader.diff_refs_in_slices("a", "1", "live"),
        lambda machine: machine.rollback_reader.dry_run_in_slices(RollbackOp("a", snapshot="1")),
    ],
    ids=["past", "difference", "dry run"],
)
def test_reads_after_a_rollback_run_in_slices(begin) -> None:
    """As do snapshots that are due by themselves: half a second in one step for 20,000 leaves."""
    rig = scattered()
    rig.one(TakeSnapshotsOp(["a"]))
    rig.one(Tx("a", [(n << 20, memoryview(b"new")) for n in range(LEAVES)]))
    rig.one(RollbackOp("a", snapshot="1"))
    registry = rig.machine.registry
    space, slices = registry.by_name["a"], begin(rig.machine)
    left = len(space.table.stamped_leaves)
    next(slices)
    assert 0 < left - len(space.table.stamped_leaves) <= BATCH_LEAVES
    space.interval_due_ms = 2000
    registry.set_timer(2000, SNAPSHOT_INTERVAL, space.uid)
    steps: list[int] = []
    rig.apply_raw(encode_command([Tick()], stamp_ms=2000, wall_ms=0), steps)
    assert len(steps) > 3 and space.snapshot_lvc == space.lvc


def test_diff_of_many_leaves_runs_in_slices() -> None:
    """Their blocks were copied in one step: 0.2 s for 10,000 leaves."""
    rig = scattered()
    rig.one(TakeSnapshotsOp(["a"]))
    rig.one(Tx("a", [(n << 20, memoryview(b"new")) for n in range(LEAVES)]))
    found, count = drive(rig, rig.machine.version_reader.diff_refs_in_slices("a", "1", "live"))
    assert found.pages_changed == LEAVES
    assert count > found.pages_changed // BATCH_LEAVES


LARGE = 3 * CHUNK_BYTES


def staged(rig: Rig, block: bytes) -> None:
    for part in range(3):
        at = part * CHUNK_BYTES
        rig.one(StagePart("s", part, [(at, memoryview(block)[at : at + CHUNK_BYTES])]))


@pytest.mark.parametrize("range_counts", [(1,), (1, 2)], ids=["one range", "alternating"])
def test_undoing_many_versions_of_one_page_runs_in_slices(monkeypatch: pytest.MonkeyPatch, range_counts) -> None:
    rig = Rig()
    rig.one(CreateSpaceOp("a"))
    rig.apply(
        *(
            Tx("a", [(100 * part, memoryview(b"%08d" % number)) for part in range(range_count)])
            for number, range_count in zip(range(1_000), itertools.cycle(range_counts))
        )
    )
    steps_by_slice = [0]

    def count_calls(owner: object, name: str) -> None:
        original = getattr(owner, name)

        def counted(*args):
            steps_by_slice[-1] += 1
            return original(*args)

        monkeypatch.setattr(owner, name, counted)

    count_calls(window.UndoBook, "_read_record")
    count_calls(small_records, "_restore_range")
    count_calls(undo_records, "restore_before_image")
    for outcome in rig.machine.version_reader.pin_version_in_slices("a", 1):
        if outcome is not None:
            break
        steps_by_slice.append(0)
    assert outcome.read(0, outcome.size) == b"00000000"
    assert sum(steps_by_slice) >= 2 * 999
    assert max(steps_by_slice) <= 200


def test_undoing_a_large_transaction_runs_in_slices() -> None:
    """It was read and undone in one step: 64 MiB kept the loop, and its heartbeats, for 0.3 to 0.4 s."""
    made = Rig(limits=StateLimits(undo_bytes_total=1 << 30))
    made.one(CreateSpaceOp("a"))
    before = random.Random(4).randbytes(LARGE)
    for block in (before, bytes(LARGE)):
        staged(made, block)
        made.one(Tx("a", [], stage="s", stage_parts=3))
    pinned, count = drive(made, made.machine.version_reader.pin_version_in_slices("a", 1))
    assert pinned.read(0, LARGE) == before
    assert count > LARGE >> 20
    steps: list[int] = []
    made.apply_raw(encode_command([RollbackOp("a", to_lvc=1)], stamp_ms=2000, wall_ms=0), steps)
    assert made.bytes_of("a") == before
    assert len(steps) > 3


def test_large_staged_commit_appends_its_undo_record_in_pieces() -> None:
    made = Rig(limits=StateLimits(undo_bytes_total=1 << 30))
    made.one(CreateSpaceOp("a"))
    size = LARGE
    block = random.Random(3).randbytes(size)
    made.one(Tx("a", [(0, memoryview(bytes(size)))]))
    staged(made, block)
    appends: list[int] = []
    plain = made.undo.append
    job_steps: list[int] = []

    def append(record: bytes, content: int) -> int:
        appends.append(len(job_steps))
        return plain(record, content)

    made.machine.registry.undo_index.log.append = append  # type: ignore[method-assign]
    made.apply_raw(encode_command([Tx("a", [], stage="s", stage_parts=3)], stamp_ms=2000, wall_ms=0), job_steps)
    assert len(appends) == LARGE // SLICE_BYTES + 1
    assert len(set(appends)) > 1, "all in one step"
    assert made.bytes_of("a") == block
    made.one(RollbackOp("a", to_lvc=1))
    assert made.bytes_of("a") == bytes(size)


def test_history_read_does_not_use_disk_space_reserved_for_writes(rig: Rig) -> None:
    """It took all that was left, for good, and every write after it was refused."""
    heap, lvc = rig.machine.registry.by_name["a"].heap, rig.machine.space("a").lvc - 200
    heap.collect()
    heap.ensure_free_slots(300)
    taken = heap.take(heap.free_slots)
    slots, rig.disk.capacity_bytes = heap.slots, rig.disk.used_bytes() + SPARE_BYTES
    dry_run = rig.machine.rollback_reader.dry_run_in_slices(RollbackOp("a", to_lvc=lvc))
    for found in (rig.machine.read("a", 0, 8, at_lvc=lvc), run_to_completion(dry_run)):
        assert isinstance(found, Refusal) and found.code == "storage_full"
    assert heap.slots == slots
    heap.release(taken)
    assert len(rig.machine.read("a", 0, 8, at_lvc=lvc).data) == 8, "free pages are there for it"
    assert heap.slots == slots


def evict_all(rig: Rig) -> None:
    for _ in range(100):
        rig.one(Tx("a", [(0, b"later")]))


def purge(rig: Rig) -> None:
    rig.one(DeleteCopyOp("a"))


@pytest.mark.parametrize("interruption", [evict_all, purge])
@pytest.mark.parametrize(
    "begin",
    [
        pytest.param(
            lambda machine, _: machine.version_reader.read_reverse_deltas_in_slices("a", 1, 8), id="steps back"
        ),
        pytest.param(lambda machine, _: machine.version_reader.list_versions_in_slices("a"), id="versions"),
        pytest.param(lambda machine, _: machine.version_reader.pin_version_in_slices("a", 2), id="old state"),
        pytest.param(
            lambda machine, ms: machine.version_reader.find_lvc_at_time_in_slices("a", ms, "n1"), id="version at a time"
        ),
        pytest.param(
            lambda machine, ms: changed_since.find_changed_since(machine.registry, "", ms, 99, 0, True), id="changes"
        ),
        pytest.param(
            lambda machine, _: machine.rollback_reader.dry_run_in_slices(RollbackOp("a", to_lvc=2)), id="dry run"
        ),
    ],
)
def test_read_tolerates_loss_of_undo_records_at_any_yield(begin, interruption, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(window, "BLOB_BYTES", 100)
    monkeypatch.setattr(window, "CHUNK_BYTES", 30_000)

    def started():
        rig = Rig(limits=StateLimits(undo_records_max=20))
        rig.one(CreateSpaceOp("a"))
        for number, nbytes in enumerate([90_000, 10, 10, 90_000, 10, 0, 10, 10, 90_000]):
            rig.now_ms += 1
            rig.one(Tx("a", [(0, bytes([number + 1]) * nbytes)]) if nbytes else RollbackOp("a", to_lvc=3))
        before_last_write_ms = rig.now_ms + rig.clock_ahead_ms - 1
        rig.now_ms += 1
        rig.one(CreateSpaceOp("later"))  # so that only the undo record tells the time of the last write
        return rig, begin(rig.machine, before_last_write_ms)

    def comparable(answer):
        if isinstance(answer, PinnedVersion):
            return answer.read(0, answer.size)
        return answer.changed if isinstance(answer, changed_since.ChangedSpaces) else answer

    answer, pauses = drive(*started())
    expected = comparable(answer)
    assert pauses > 2
    for pause in range(1, pauses + 1):
        rig, slices = started()
        for _ in range(pause):
            next(slices)
        interruption(rig)
        answer = comparable(drive(rig, slices)[0])
        if isinstance(answer, Refusal):
            assert answer.code in ("outside_window", "not_found")
        else:  # A list may end early.
            assert answer == (expected[: len(answer)] if isinstance(answer, list) else expected)


def test_change_time_is_unknown_if_the_space_is_purged_during_the_read(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(window, "CHUNK_BYTES", 30)  # so that the read pauses within the head of the record
    monkeypatch.setattr(window, "BLOB_BYTES", 10)
    rig = Rig()
    rig.one(CreateSpaceOp("a"))
    rig.one(Tx("a", [(0, b"x" * 1_000)]))
    registry = rig.machine.registry
    reading = changed_since._changed_ms(registry, registry.by_name["a"])
    next(reading)
    purge(rig)
    with pytest.raises(StopIteration) as ended:
        while True:
            next(reading)
    assert ended.value.value == math.inf, "the time is unknown"

"""Equal states have equal audit digests, differences are detected, and unchanged spaces are not hashed again."""

from random import Random

import pytest

from lastgood_server.node.checkpoint.content_digest import ContentDigest
from lastgood_server.node.log.commands import (
    AdoptOp,
    Audit,
    CreateIndexOp,
    CreateSpaceOp,
    DeleteCopyOp,
    DeleteSnapshotOp,
    DeleteSpaceOp,
    OpenSessionOp,
    PinSnapshotOp,
    RollbackOp,
    TakeSnapshotsOp,
    Tick,
    Tx,
    encode_command,
)
from lastgood_server.node.machine import SlicedEntry
from lastgood_server.node.state import audit
from lastgood_server.node.state.audit import SPACES_PER_SLICE, Auditor
from tests.unit.node.rig import Rig


class Audited(Rig):
    """A rig whose audits are kept in `digests` by index."""

    def __init__(self, **options) -> None:
        super().__init__(**options)
        self.digests: dict[int, bytes | None] = {}
        self.listen()

    def listen(self) -> None:
        self.auditor = Auditor(lambda task: task(), self.machine._posted.append, self.digests.__setitem__)
        self.machine.audit_with(self.auditor)

    def audit(self) -> bytes | None:
        self.apply(Audit())
        return self.digests[self.index]


def random_operations(rng: Random, count: int):
    names = ["a", "b", "c"]
    yield from (CreateSpaceOp(name, policy={"ring": 3}) for name in names)
    for _ in range(count):
        yield random_operation(rng, rng.choice(names))


def random_operation(rng: Random, name: str):
    return rng.choice(
        [
            lambda: Tx(name, [(rng.randrange(3_000_000), rng.randbytes(rng.randrange(1, 9000)))]),
            lambda: Tx(name, [], size=rng.randrange(3_000_000)),
            lambda: TakeSnapshotsOp([name], pin=rng.choice([None, "x"])),
            lambda: PinSnapshotOp(name, str(rng.randrange(1, 9)), pin=rng.random() < 0.5),
            lambda: RollbackOp(name, to_lvc=rng.randrange(1, 30)),
            lambda: RollbackOp(name, snapshot=str(rng.randrange(1, 9))),
            lambda: AdoptOp(name, rng.choice("abc"), str(rng.randrange(1, 9))),
            lambda: DeleteSnapshotOp(name, str(rng.randrange(1, 9))),
            lambda: OpenSessionOp(),
            lambda: Tick(),
        ]
    )()


@pytest.mark.parametrize("seed", range(5))
def test_digest_is_independent_of_earlier_audits_checkpoints_and_restores(seed):
    """One is audited and checkpointed all the time, one only at the end, one was restored in the middle."""
    rng = Random(seed)
    often, rare, restored = Audited(), Audited(), Audited()
    for number, operation in enumerate(random_operations(rng, 150)):
        for rig in (often, rare, restored):
            rig.apply(operation)
        if number % 3 == 0:
            often.machine.prepare_freeze()
        if number % 10 == 0:
            often.machine.freeze()  # as a checkpoint does, between audits
        if number % 7 == 0:
            assert often.audit() is not None
            rare.apply(Tick()), restored.apply(Tick())  # the others have an entry in its place
            rare.machine.registry.now_ms = restored.machine.registry.now_ms = often.machine.registry.now_ms
        if number == 75:
            frozen = restored.machine.freeze(whole=True)
            restored.machine.restore(frozen)
    found = {rig.audit() for rig in (often, rare, restored)}
    assert len(found) == 1 and None not in found


def small():
    rig = Audited()
    rig.apply(CreateSpaceOp("a"), CreateSpaceOp("b"))
    rig.apply(Tx("a", [(0, b"one"), (2_000_000, b"two")]), Tx("b", [(0, b"three")]))
    rig.apply(TakeSnapshotsOp(["a"]))
    return rig


@pytest.mark.parametrize(
    "operation",
    [
        Tx("a", [(0, b"0ne")]),
        Tx("a", [(0, b"one")]),  # the same bytes, but another version
        Tx("b", [], size=5),
        TakeSnapshotsOp(["b"]),
        PinSnapshotOp("a", "1"),
        DeleteSnapshotOp("a", "1"),
        DeleteSpaceOp("b"),
        RollbackOp("a", snapshot="1"),
        AdoptOp("b", "a", "1"),
        OpenSessionOp(),
        CreateSpaceOp("c"),
    ],
    ids=lambda operation: type(operation).__name__,
)
def test_any_state_difference_changes_the_digest(operation):
    one, other = small(), small()
    assert one.audit() == other.audit() != None  # noqa: E711
    one.apply(operation)
    other.apply(Tick())
    assert one.audit() != other.audit()


def test_corrupt_byte_changes_the_digest_once_its_page_is_hashed():
    one, other = small(), small()
    for rig in (one, other):
        rig.apply(Tx("a", [(9000, b"fresh")]))
    heap = other.heaps.get(4096)
    slot = other.machine.registry.by_name["a"].table.leaves[0].slot_of[2]
    heap.view[slot * 4096 + 808] ^= 1
    assert one.audit() != other.audit()


def test_audit_includes_only_changed_spaces():
    rig = Audited()
    rig.apply(*(CreateSpaceOp(f"s-{number}") for number in range(50)))
    rig.audit()
    rig.machine.freeze()
    seen = []
    take = rig.auditor.enqueue
    rig.auditor.enqueue = lambda view: (seen.append(view), take(view))
    rig.apply(Tx("s-7", [(0, b"x")]), DeleteSpaceOp("s-8"), DeleteCopyOp("s-9"))
    rig.audit()
    assert (len(seen[0].spaces), len(seen[0].removed_uids), seen[0].initial_digests) == (2, 1, None)


def test_view_of_many_spaces_is_built_in_slices():
    rig = Audited()
    rig.apply(*(CreateSpaceOp(f"s-{number}") for number in range(5 * SPACES_PER_SLICE)))
    steps: list[int] = []
    raw = encode_command([Audit()], stamp_ms=rig.now_ms, wall_ms=0)
    rig.index += 1
    job = rig.machine.apply(rig.index, 1, raw)
    assert isinstance(job, SlicedEntry)
    while job.step(0) is None:
        steps.append(1)
    rig.machine.poll()
    assert len(steps) >= 4
    assert rig.digests[rig.index] is not None


def test_read_error_skips_one_audit_and_the_next_succeeds():
    rig = small()
    rig.audit()
    assert rig.auditor._has_all_digests
    rig.auditor._has_all_digests = False  # as after an error
    rig.apply(Tx("a", [(0, b"x")]))
    assert rig.audit() is None
    rig.machine.forget_audits()
    assert rig.audit() is not None


def test_unaudited_counts_spaces_changed_since_the_last_audit():
    """The leader waits longer for it when it is much."""
    rig = Audited()
    rig.apply(*(CreateSpaceOp(name) for name in "abcd"))
    rig.audit()
    assert rig.machine.unaudited_space_count == 0
    rig.apply(Tx("a", [(0, b"x")]), Tx("b", [(0, b"x")]))
    rig.machine.freeze()
    assert rig.machine.unaudited_space_count == 2


def test_audits_and_checkpoints_hash_an_unchanged_snapshot_only_once(monkeypatch):
    rig = Audited()
    rig.apply(CreateSpaceOp("a", policy={"ring": 50}))
    for number in range(20):
        rig.apply(Tx("a", [(number * 4096, b"x"), (3_000_000, b"too large to be packed")]))
        rig.apply(TakeSnapshotsOp(["a"]))
    digest_before = rig.audit()
    hashed_tables = []
    table_digest = audit.table_digest
    monkeypatch.setattr(audit, "table_digest", lambda leaves: hashed_tables.append(leaves) or table_digest(leaves))
    rig.apply(Tx("a", [(0, b"y")]))
    assert rig.audit() != digest_before
    ContentDigest().compute(rig.machine.freeze())
    assert len(hashed_tables) == 2  # the current page table, for the audit and for the checkpoint


def test_audit_detects_different_indexes():
    def digest(field: str) -> bytes | None:
        rig = Audited()
        rig.one(CreateIndexOp("match:", [field]))
        return rig.audit()

    assert digest("status") == digest("status") != digest("region")

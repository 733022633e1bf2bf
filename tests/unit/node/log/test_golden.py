"""Commands, undo records and digests are encoded as in format.md. The golden files are in tests/golden/node."""

from pathlib import Path

import msgspec
import pytest
import zstandard
from blake3 import blake3

from lastgood.api.operation import Author
from lastgood_server.node.archive import blocks
from lastgood_server.node.archive.blocks import BlockRun
from lastgood_server.node.archive.drafts import make_draft
from lastgood_server.node.archive.records import RecordCollector
from lastgood_server.node.archive.run import Run
from lastgood_server.node.log.commands import (
    AbortUpdateOp,
    AbsenceOp,
    AcquireLockOp,
    AdoptOp,
    Audit,
    Authored,
    BadCommand,
    BulkSnapshotOp,
    Configure,
    ConfirmUpdateOp,
    CreateIndexOp,
    CreateSpaceOp,
    CreatingTx,
    DeleteCopyOp,
    DeleteIndexOp,
    DeleteSnapshotOp,
    DeleteSpaceOp,
    DeleteUnchangedOp,
    EndLeaseOp,
    ExpireIfDueOp,
    ExpireOp,
    ExpiringCreateOp,
    ExpiringCreatingTx,
    ExpiringRestoreOp,
    ExpiringTx,
    ExtendUpdateOp,
    Fenced,
    GrowUpdateOp,
    GuardedCreateOp,
    GuardedRestoreOp,
    InitCluster,
    JointTx,
    Key,
    KvOp,
    KvStep,
    OpenDrawnSessionOp,
    OpenHeldUpdateOp,
    OpenSessionOp,
    OpenUpdateOp,
    OwnedAdoptOp,
    OwnedTx,
    PastMoment,
    PinSnapshotOp,
    PrepareSpacesOp,
    PurgeOp,
    RaiseLevel,
    RecallOp,
    RecallSpacesOp,
    RefoundOp,
    ReleaseLockOp,
    Replacement,
    ReplacePartsOp,
    ReplaceSpacesOp,
    RestoreClusterOp,
    RestoreSpaceOp,
    RollbackKeyOp,
    RollbackKvOp,
    RollbackOp,
    RollbackSpacesOp,
    RollbackTargetState,
    SessionRequestId,
    SetPolicyOp,
    StagePart,
    TakeOverOp,
    TakeSnapshotsOp,
    Tick,
    Tx,
    UndoKeyOp,
    UndoKvOp,
    WithCaller,
    configuration_of,
    decode_command,
    encode_command,
    required_build_of,
    retry_key,
)
from lastgood_server.node.log.levels import TAIL_UNDO_RECORDS, Build
from lastgood_server.node.log.members import Configuration, MemberRecord
from lastgood_server.node.log.results import EventRecord, HolderRecord
from lastgood_server.node.pages.damage import LocalCorruption
from lastgood_server.node.pages.digest import leaf_digest, page_digest, root_digest, zero_leaf_digest
from lastgood_server.node.undo.record import HAS_TRUNCATED_TAIL, ROLLBACK, SETS_SIZE, TX, decode_record
from tests.golden_files import assert_golden
from tests.unit.node.rig import Rig

CONFIGURATION = Configuration(
    4,
    (
        MemberRecord("n1", "aa", "h1:7811", "h1:7821", "http://h1:7801"),
        MemberRecord("n4", "", "h4:7811", "h4:7821", "http://h4:7801", False, 4),
    ),
)
GOLDEN = Path(__file__).parents[3] / "golden" / "node"


def every_operation() -> bytes:
    operations = [
        InitCluster("c-1", {"n1": "aa", "n2": "bb"}, {"keys_max": 10}),
        CreateSpaceOp("a", Key("key", b"\x01" * 16), 4096, 100, {"ring": 3, "ttl_s": None, "dirty_ratio": 0.5}),
        CreateSpaceOp("b", from_space="a", from_snapshot="@v1", label="begun"),
        Tx(
            "a",
            [(5, b"bytes"), (70_000, b"\x00\xff")],
            SessionRequestId(1, 2, 1),
            1,
            0,
            (1, 1, 0),
            {3: 0},
            9000,
            "mine",
            "up",
            1,
        ),
        StagePart("up", 0, [(1, b"part")]),
        TakeSnapshotsOp(["a", "b"], None, Key("k2", b"\x02" * 16), "v1", "full", 5000, "default", 1),
        TakeSnapshotsOp(prefix="a"),
        DeleteSnapshotOp("a", "1", None, 2),
        PinSnapshotOp("a", "@v1", "zoe", False),
        RollbackOp("a", "@v1", None, None, 1, 7, "why"),
        RollbackOp("a", to_lvc=3),
        DeleteSpaceOp("a", epoch=4),
        OpenSessionOp(),
        Tick(),
    ]
    return encode_command(operations, stamp_ms=0x0102030405, wall_ms=0x060708090A)


def test_basic_operation_encoding_is_stable():
    raw = every_operation()
    assert_golden(GOLDEN / "command-every-operation.bin", raw)
    command = decode_command((GOLDEN / "command-every-operation.bin").read_bytes())
    assert encode_command(command.operations, stamp_ms=command.stamp_ms, wall_ms=command.wall_ms) == raw


def test_audit_encoding_is_stable():
    raw = encode_command([Audit()], stamp_ms=1, wall_ms=2)
    assert_golden(GOLDEN / "command-audit.bin", raw)
    assert decode_command(raw).operations == [Audit()]


def test_adopt_encoding_is_stable():
    adopt = AdoptOp("a", ".receive-" + "0a" * 16, "7", Key("k", b"\x04" * 16), 3, 9, "why", "come")
    raw = encode_command([adopt, AdoptOp("a", "b", "@v1")], stamp_ms=1, wall_ms=2)
    assert_golden(GOLDEN / "command-adopt.bin", raw)
    assert decode_command(raw).operations == [adopt, AdoptOp("a", "b", "@v1")]


def test_recall_encoding_is_stable():
    recall = RecallOp("a", ".receive-" + "0a" * 16, "7", Key("k", b"\x04" * 16), 3, 9, "why", None, 5)
    raw = encode_command([recall], stamp_ms=1, wall_ms=2)
    assert_golden(GOLDEN / "command-recall.bin", raw)
    assert decode_command(raw).operations == [recall]


def test_recovery_encoding_is_stable():
    recovery = RefoundOp("games-2", "0123456789abcdef")
    raw = encode_command([recovery], stamp_ms=1, wall_ms=2)
    assert_golden(GOLDEN / "command-recovery.bin", raw)
    assert decode_command(raw).operations == [recovery]


def test_cluster_restore_encoding_is_stable():
    restore = RestoreClusterOp("staging", "0123456789abcdef", epoch_offset=1 << 38, is_copy=True)
    raw = encode_command([restore], stamp_ms=1, wall_ms=2)
    assert_golden(GOLDEN / "command-restore-cluster.bin", raw)
    assert decode_command(raw).operations == [restore]


def update_operations() -> bytes:
    operations = [
        OpenUpdateOp("v2", 5000, ["a", "b"], None, Key("k", b"\x05" * 16)),
        OpenUpdateOp("v2", 5000, prefix="room-", epoch=3),
        ConfirmUpdateOp(7, "a", SessionRequestId(1, 2, 1), 3),
        AbortUpdateOp(7, None, None, None, "health check is red"),
    ]
    return encode_command(operations, stamp_ms=1, wall_ms=2)


def test_update_encoding_is_stable():
    raw = update_operations()
    assert_golden(GOLDEN / "command-updates.bin", raw)
    command = decode_command(raw)
    assert encode_command(command.operations, stamp_ms=1, wall_ms=2) == raw


def test_held_update_encoding_is_stable():
    opened = OpenHeldUpdateOp("v2", 5000, ["a"], None, Key("k", b"\x05" * 16), 3, HolderRecord("me", 1000), "a/")
    raw = encode_command([opened], stamp_ms=1, wall_ms=2)
    assert_golden(GOLDEN / "command-held-update.bin", raw)
    assert decode_command(raw).operations == [opened]


def test_extend_update_encoding_is_stable():
    steps = [KvStep("cas", "route/a/current", b"v2", 0, 7)]
    extended = ExtendUpdateOp(3, 5000, ["a"], True, Key("k", b"\x05" * 16), steps, "10 %")
    raw = encode_command([extended], stamp_ms=1, wall_ms=2)
    assert_golden(GOLDEN / "command-extend-update.bin", raw)
    assert decode_command(raw).operations == [extended]


def test_bulk_operation_encoding_is_stable():
    ident, steps = Key("k", b"\x05" * 16), [KvStep("cas", "route/a/current", b"v2", 0, 7)]
    operations = [
        RestoreSpaceOp("a", WithCaller("ci"), 7),
        PurgeOp(),
        GrowUpdateOp(3, 5000, "room-", 1_000, ["room-7"], ident, steps, "10 %"),
        RollbackSpacesOp("update:7", "room-", True, ident, "why", "room-", steps),
        RollbackSpacesOp("@good"),
        BulkSnapshotOp("room-", 7),
        RecallSpacesOp(9, [RollbackTargetState(6, 8, 5, 4, [(2, memoryview(b"ab"))])], "part", 1),
        RollbackSpacesOp("then", "room-", then=PastMoment(9, 7, 8)),
        AbsenceOp("n3", 63_000, "refused"),
    ]
    raw = encode_command(operations, stamp_ms=1, wall_ms=2)
    assert_golden(GOLDEN / "command-many.bin", raw)
    assert decode_command(raw).operations == operations


def test_replacement_encoding_is_stable():
    one = Replacement(7, 5, 3, 4, (0,), b"packed", 2)
    replace = ReplaceSpacesOp(
        "its last good state", [one], {4096: 3}, "room-", "gold", WithCaller("ci"), "why", "s", 1, [9]
    )
    operations = [replace, PrepareSpacesOp(9, [one], {4096: 3})]
    raw = encode_command(operations, stamp_ms=1, wall_ms=2)
    assert_golden(GOLDEN / "command-replace.bin", raw)
    assert decode_command(raw).operations == operations


def test_partial_replacement_encoding_is_stable():
    one = Replacement(7, 5, 3, 4, (0,), b"packed")
    operations = [
        ReplacePartsOp("@good", [one], {4096: 3}, "room-", "gold", everywhere=True, steps=[KvStep("set", "k")])
    ]
    raw = encode_command(operations, stamp_ms=1, wall_ms=2)
    assert_golden(GOLDEN / "command-parts.bin", raw)
    assert decode_command(raw).operations == operations


def test_owner_operation_encoding_is_stable():
    operations = [
        TakeOverOp("a", WithCaller("ci"), 7, leave=True),
        OwnedTx("a", [(5, memoryview(b"new"))], SessionRequestId(3, 4, 2), 7, size=9, owner=7),
        OwnedAdoptOp("a", "b", "@v1", WithCaller("ci"), 7, owner=7),
    ]
    raw = encode_command(operations, stamp_ms=1, wall_ms=2)
    assert_golden(GOLDEN / "command-owner.bin", raw)
    assert decode_command(raw).operations == operations


def test_delete_copy_encoding_is_stable():
    operations = [DeleteCopyOp("a", WithCaller("ci"), 7)]
    raw = encode_command(operations, stamp_ms=1, wall_ms=2)
    assert_golden(GOLDEN / "command-copy.bin", raw)
    assert decode_command(raw).operations == operations


def test_conditional_delete_encoding_is_stable():
    operations = [DeleteUnchangedOp("a", WithCaller("ci"), 7, (5, 7, 12))]
    raw = encode_command(operations, stamp_ms=1, wall_ms=2)
    assert_golden(GOLDEN / "command-unchanged.bin", raw)
    assert decode_command(raw).operations == operations


def test_guarded_creation_encoding_is_stable():
    operations = [
        GuardedCreateOp("a", WithCaller("ci"), 4096, 8, {"ring": 2}, "b", "1", "first", "v2"),
        GuardedRestoreOp("a", WithCaller("ci"), 5, "v2"),
    ]
    raw = encode_command(operations, stamp_ms=1, wall_ms=2)
    assert_golden(GOLDEN / "command-guarded.bin", raw)
    assert decode_command(raw).operations == operations


def test_creating_transaction_encoding_is_stable():
    operations = [CreatingTx("a:~", [(0, memoryview(b"x"))], Key("put 00", bytes(16)), size=1, if_empty=True)]
    assert decode_command((GOLDEN / "command-creating.bin").read_bytes()).operations == operations
    operations[0].if_note_crc = 7
    raw = encode_command(operations, stamp_ms=1, wall_ms=2)
    assert_golden(GOLDEN / "command-creating-note.bin", raw)
    assert decode_command(raw).operations == operations


def test_joint_transaction_encoding_is_stable():
    parts = [Tx("a", [(0, memoryview(b"x"))], etag=(5, 7, 12), size=1), OwnedTx("b", [], size=9, owner=8)]
    operations = [JointTx(parts, "7" * 32, Key("k", bytes(16)))]
    raw = encode_command(operations, stamp_ms=1, wall_ms=2)
    assert_golden(GOLDEN / "command-joint.bin", raw)
    assert decode_command(raw).operations == operations
    assert_golden(GOLDEN / "retry-key.bin", retry_key(operations[0]).key.encode())


def test_random_session_encoding_is_stable():
    operations = [OpenDrawnSessionOp(WithCaller("ci"), 2**62 + 7)]
    raw = encode_command(operations, stamp_ms=1, wall_ms=2)
    assert_golden(GOLDEN / "command-drawn.bin", raw)
    assert decode_command(raw).operations == operations


def test_key_operation_encoding_is_stable():
    steps = [KvStep("set", "a/b", b"\x00\xff", 2**64 - 1), KvStep("cas", "c", b"1", 0, 7), KvStep("delete-tree", "d/")]
    turn = RollbackKvOp("a/", 7, WithCaller("ci"), "why")
    operations = [KvOp(steps, Key("k", b"\x08" * 16)), KvOp(steps[:1]), turn]
    raw = encode_command(operations, stamp_ms=1, wall_ms=2)
    assert_golden(GOLDEN / "command-kv.bin", raw)
    assert decode_command(raw).operations == operations


def test_key_undo_encoding_is_stable():
    operations = [UndoKvOp("a/", 7, WithCaller("ci"), "why")]
    raw = encode_command(operations, stamp_ms=1, wall_ms=2)
    assert_golden(GOLDEN / "command-kv-undo.bin", raw)
    assert decode_command(raw).operations == operations


def test_encoding_of_single_key_rollbacks_and_of_the_full_disk_flag_is_stable():
    operations = [RollbackKeyOp("a", 7, WithCaller("ci"), "why"), UndoKeyOp("a", 7)]
    raw = encode_command(operations, stamp_ms=1, wall_ms=2, is_disk_full=True)
    assert_golden(GOLDEN / "command-kv-key.bin", raw, level=14)
    assert (decode_command(raw).operations, decode_command(raw).is_disk_full) == (operations, True)


def test_encoding_of_index_declarations_is_stable():
    operations = [
        CreateIndexOp("match:", ["status", "host/name"], WithCaller("ci")),
        DeleteIndexOp("match:", "status"),
        DeleteIndexOp(""),
    ]
    raw = encode_command(operations, stamp_ms=1, wall_ms=2)
    assert_golden(GOLDEN / "command-indexes.bin", raw, level=14)
    assert decode_command(raw).operations == operations


def test_encoding_of_deadlines_is_stable():
    writes = [(0, memoryview(b"abc"))]
    operations = [
        ExpiringTx("a", writes, epoch=3, owner=2, ttl_ms=1_800_000),
        ExpiringCreatingTx("a", writes, size=3, if_empty=True, if_note_crc=0, ttl_ms=None),
        ExpiringCreateOp("a", WithCaller("ci"), during_update="v2", ttl_ms=1),
        ExpireOp("a", 10**12, WithCaller("ci"), epoch=3),
        ExpireIfDueOp("a"),
        ExpiringRestoreOp("a", WithCaller("ci"), 5, "v2", 60_000),
    ]
    raw = encode_command(operations, stamp_ms=1, wall_ms=2)
    assert_golden(GOLDEN / "command-deadlines.bin", raw, level=14)
    assert decode_command(raw).operations == operations


def test_encoding_of_locks_is_stable():
    token = 2**52 + 7
    operations = [
        AcquireLockOp("a", HolderRecord("h1", 10_000), WithCaller("ci"), lost_lease=token),
        Tx("a", [(0, memoryview(b"abc"))], Fenced(3, Key("k", b"\x07" * 16), {"a": token})),
        ReleaseLockOp("a", token, WithCaller("ci")),
        EndLeaseOp(token),
    ]
    raw = encode_command(operations, stamp_ms=1, wall_ms=2)
    assert_golden(GOLDEN / "command-locks.bin", raw, level=14)
    assert decode_command(raw).operations == operations


def test_caller_encoding_is_stable():
    operations = [
        RollbackOp("a", "@v1", ident=WithCaller("operators", Key("k", b"\x07" * 16))),
        DeleteSpaceOp("a", WithCaller("ci", SessionRequestId(1, 2, 1))),
        DeleteSpaceOp("b", WithCaller("ci")),
    ]
    raw = encode_command(operations, stamp_ms=1, wall_ms=2)
    assert_golden(GOLDEN / "command-asker.bin", raw)
    assert decode_command(raw).operations == operations


def test_author_encoding_is_stable():
    operations = [
        Tx("a", [(0, memoryview(b"ab"))], ident=Authored(7, SessionRequestId(1, 2, 1))),
        RollbackOp("a", "@v1", ident=Authored(Author("ann", "shop 1.2", "10.0.0.7"), Key("k", b"\x07" * 16))),
        DeleteSpaceOp("b", Authored(Author(None, "curl/8.5", "::1"))),
    ]
    raw = encode_command(operations, stamp_ms=1, wall_ms=2)
    assert_golden(GOLDEN / "command-authored.bin", raw)
    assert decode_command(raw).operations == operations


def test_set_policy_encoding_is_stable():
    change = SetPolicyOp("a", {"ring": 3, "ttl_s": None}, Key("k", b"\x06" * 16), 3)
    raw = encode_command([change], stamp_ms=1, wall_ms=2)
    assert_golden(GOLDEN / "command-policy.bin", raw)
    assert decode_command(raw).operations == [change]


def test_configuration_encoding_is_stable():
    configure = Configure(CONFIGURATION, Key("k", b"\x03" * 16))
    raw = encode_command([configure], stamp_ms=1, wall_ms=2)
    assert_golden(GOLDEN / "command-configure.bin", raw)
    assert raw[1] == 1, "consensus finds it by its header"
    assert decode_command(raw).operations == [configure] and configuration_of(raw) == configure
    assert configuration_of(every_operation()) is None
    for flags in (0, 2, 3, 4, 5):
        with pytest.raises(BadCommand):
            decode_command(raw[:1] + bytes([flags]) + raw[2:])
    with pytest.raises(BadCommand):  # it stands alone
        decode_command(encode_command([configure, Tick()], stamp_ms=1, wall_ms=2))


def test_raise_level_encoding_is_stable():
    raised = RaiseLevel(Build(2, "0.2.0"))
    raw = encode_command([raised], stamp_ms=1, wall_ms=2)
    assert_golden(GOLDEN / "command-level.bin", raw)
    assert raw[1] == 2, "a build that can't do the level finds it by its header"
    assert decode_command(raw).operations == [raised] and required_build_of(raw) == raised.build
    assert required_build_of(every_operation()) is None and configuration_of(raw) is None
    for wrong in (raw[:1] + b"\0" + raw[2:], encode_command([raised, Tick()], stamp_ms=1, wall_ms=2)):
        with pytest.raises(BadCommand):
            decode_command(wrong)


@pytest.mark.parametrize("at", [0, 1, 3])
def test_a_command_of_another_version_is_refused(at):
    raw = bytearray(every_operation())
    raw[at] ^= 3
    with pytest.raises(BadCommand):
        decode_command(bytes(raw))


def records() -> list[memoryview]:
    rig = Rig(level=1)
    rig.apply(CreateSpaceOp("a"))
    rig.apply(Tx("a", [(4090, b"0123456789")]), TakeSnapshotsOp(["a"]))
    rig.apply(Tx("a", [(4092, b"abcdefghij"), (0, b"x")], size=4094, tx_id="mine"))
    rig.apply(RollbackOp("a", snapshot="1"))
    registry = rig.machine.registry
    return [registry.undo_index.read_raw(registry.by_name["a"].window, lvc) for lvc in (1, 2, 3)]


def test_undo_record_encoding_is_stable():
    found = records()
    assert_golden(GOLDEN / "undo-records.bin", b"".join(found))
    first, second, turn = [decode_record(raw) for raw in found]
    heads = [record.head for record in (first, second, turn)]
    assert [(head.kind, head.lvc, head.seq) for head in heads] == [(TX, 1, 1), (TX, 2, 2), (ROLLBACK, 3, 5)]
    assert [head.size_before for head in heads] == [0, 4100, 4094]
    assert (first.tx_id, second.tx_id) == ("2-0", "mine")
    assert (heads[1].flags, heads[1].size_after, heads[1].seq_stop) == (SETS_SIZE, 4094, 5)
    assert [(image.offset, image.length, bytes(image.before)) for image in second.ranges] == [
        (4092, 10, b"23456789"),
        (0, 1, b"\0"),
    ]
    assert turn.rollback == (2, 1, 1, 2, 2)


def test_truncated_tail_undo_record_encoding_is_stable():
    """From level 3 on it has the bytes that were cut off. They take no log_seq of their own."""
    rig = Rig(level=1)
    rig.one(RaiseLevel(Build(TAIL_UNDO_RECORDS, "")))
    rig.apply(CreateSpaceOp("a"), Tx("a", [(0, b"0123456789")]), Tx("a", [(1, b"ab")], size=5))
    raw = rig.machine.registry.undo_index.read_raw(rig.machine.registry.by_name["a"].window, 2)
    assert_golden(GOLDEN / "undo-record-tail.bin", bytes(raw))
    record = decode_record(raw)
    assert (record.head.flags, record.head.seq, record.head.seq_stop) == (SETS_SIZE | HAS_TRUNCATED_TAIL, 2, 4)
    assert [(image.offset, image.length, bytes(image.before)) for image in record.ranges] == [
        (1, 2, b"12"),
        (5, 5, b"56789"),
    ]
    assert record.written_ranges == record.ranges[:1]


def test_an_undo_record_of_another_version_is_refused():
    raw = bytearray(records()[0])
    raw[7] ^= 2
    with pytest.raises(LocalCorruption, match="version"):
        decode_record(memoryview(bytes(raw)))


def story_events() -> bytes:
    """One event of each type that apply makes."""
    rig = Rig(level=1)
    rig.apply(CreateSpaceOp("a"), Tx("a", [(0, b"x")]), TakeSnapshotsOp(["a"], label="v1", ttl_ms=10))
    rig.apply(Tx("a", [(0, b"y")]), RollbackOp("a", "@v1", reason="bad"))
    rig.now_ms += 10
    rig.apply(OpenUpdateOp("v2", 10, ["a"]))
    rig.apply(ConfirmUpdateOp(1))
    rig.apply(OpenUpdateOp("v3", 10, ["a"]))
    rig.apply(AbortUpdateOp(2, reason="red"), OpenUpdateOp("v4", 10, ["a"]))
    rig.now_ms += 10
    rig.apply(Tick())
    return msgspec.msgpack.encode(rig.machine.events(0))


def test_event_encoding_is_stable():
    assert_golden(GOLDEN / "events.bin", story_events())
    found = msgspec.msgpack.decode((GOLDEN / "events.bin").read_bytes(), type=list[EventRecord])
    back = ["snapshot.created", "rollback.confirmed"]
    opened = ["snapshot.created", "update.opened"]
    types = ["snapshot.created", *back, "snapshot.expired", *opened, "update.confirmed", *opened, *back]
    types += ["update.aborted", *opened, *back, "update.expired"]
    assert [(event.seq, event.type) for event in found] == list(enumerate(types, 1))


def test_digests_match_the_documented_format():
    def digest(context: str, content: bytes) -> bytes:
        return blake3(content, derive_key_context=context).digest(length=16)

    page = b"p" * 4096
    assert page_digest(page) == digest("lastgood v1 page", page)
    leaf = leaf_digest(page_digest(page) * 256)
    assert leaf == digest("lastgood v1 leaf", page_digest(page) * 256)
    root = root_digest(4096, 77, [(0, zero_leaf_digest(4096)), (3, leaf)])
    body = (4096).to_bytes(8, "big") + (77).to_bytes(8, "big") + (3).to_bytes(8, "big") + leaf
    assert root == digest("lastgood v1 root", body)
    assert_golden(GOLDEN / "digests.bin", page_digest(page) + leaf + root)


def test_archive_block_encoding_is_stable():
    """Compressed bytes depend on the library's version, so the file has the four parts before compression."""
    rig = Rig(level=1)
    follower = rig.undo.open_cursor(0)
    rig.one(RaiseLevel(Build(TAIL_UNDO_RECORDS, "")))
    rig.apply(CreateSpaceOp("a"), Tx("a", [(0, b"0123456789")], tx_id="first"))
    rig.now_ms += 1_500
    rig.apply(Tx("a", [(1, b"ab")], size=5), Tx("a", [], size=0), RollbackOp("a", to_lvc=1))
    gatherer = RecordCollector()
    for extent in rig.undo.extents(follower.position):
        gatherer.read(extent)
    (uid,) = gatherer.uids()
    entries = [BlockRun(uid, 0, 4, 2, b"0123456789"), BlockRun(uid + 7, 9, 0, 1, b"thinned")]
    changes = gatherer.records_between(uid, uid)
    changes = make_draft(
        Run.of(changes.metadata, 0), changes, b"0123456789", keep_beyond_prefix=True, prefix_bytes=4096
    ).records
    encoded = blocks.encode(entries, changes, zstandard.ZstdCompressor())
    assert_golden(GOLDEN / "archive-block.bin", b"".join(map(zstandard.decompress, encoded)))
    block = blocks.Block(encoded, zstandard.ZstdDecompressor())
    assert [block.stored_run(0), block.stored_run(1)] == entries and block.ids(block.change_rows(0))[0] == b"first"
    states = [(lvc, bytes(state[:size])) for lvc, size, state in block.states_newest_first(0)]
    assert states == [(4, b"0123456789"), (3, b""), (2, b"0ab34"), (1, b"0123456789"), (0, b"")]

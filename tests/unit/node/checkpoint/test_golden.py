"""Checkpoint rows match docs/internals/format.md and the golden files tests/golden/node/checkpoint-*.txt."""

from collections.abc import Iterable
from pathlib import Path
from struct import unpack_from
from zlib import crc32

import msgspec
import pytest
from blake3 import blake3
from hypothesis import given, settings
from hypothesis import strategies as st

from lastgood.api.operation import Author
from lastgood_server.node.checkpoint.rows import (
    LEAF,
    LZ4_BLOCK,
    RAW_BLOCK,
    SPACE,
    TABLES,
    append_checksum,
    have_valid_checksums,
    pack_leaf,
    unpack_leaf,
    verify_and_strip_checksum,
)
from lastgood_server.node.log.commands import (
    RESUMED,
    UNCOMPRESSED_MARKER,
    AbortUpdateOp,
    AcquireLockOp,
    Authored,
    CreateIndexOp,
    CreateSpaceOp,
    DeleteSpaceOp,
    ExpireOp,
    ExpiringCreateOp,
    Key,
    KvOp,
    KvStep,
    OpenSessionOp,
    OpenUpdateOp,
    PurgeOp,
    RaiseLevel,
    ReleaseLockOp,
    Replacement,
    ReplacePartsOp,
    RestoreSpaceOp,
    RollbackOp,
    RollbackSpacesOp,
    SessionRequestId,
    StagePart,
    TakeSnapshotsOp,
    Tick,
    Tx,
    encode_command,
    pack_pages,
)
from lastgood_server.node.log.levels import (
    AUTHOR_LAST_USE,
    DELETION_HISTORY,
    DISTINCT_UNDOS,
    LAST_CHANGE_TIMES,
    PACKED_SPACES,
    RETIRED_FENCES,
    ROLLBACK_HISTORY,
    SNAPSHOT_ORIGINS,
    SPARSE_UNDO_BLOBS,
    TENANT_SHARES,
    UNDOABLE_DELETIONS,
    Build,
)
from lastgood_server.node.log.limits import POSITION_BITS, StateLimits
from lastgood_server.node.log.results import HolderRecord
from lastgood_server.node.pages.heap import HeapSet
from lastgood_server.node.pages.page_table import FROZEN, Leaf
from lastgood_server.node.rollback import fences, many_spaces
from lastgood_server.node.state.roots import hash_leaf
from lastgood_server.node.tables import bulk
from lastgood_server.wal.checks import Corrupt
from lastgood_server.wal.disk import RealDisk
from tests.golden_files import assert_golden
from tests.unit.node.durable import DurableNode
from tests.unit.node.rig import HEAP_OPTIONS

GOLDEN = Path(__file__).parents[3] / "golden" / "node" / "checkpoint-rows.txt"


def every_kind_of_row(folder: Path) -> DurableNode:
    node = DurableNode(str(folder), [], level=1)
    node.apply(CreateSpaceOp("a"), OpenSessionOp(), now_ms=1_000)
    node.apply(
        Tx("a", [(0, memoryview(b"page 0")), (5000, memoryview(b"page 1"))], ident=Key("k", b"f" * 16)), now_ms=1_001
    )
    node.apply(TakeSnapshotsOp(["a"], label="base", pin="me"), now_ms=1_002)
    node.apply(Tx("a", [(0, memoryview(b"PAGE"))], ident=SessionRequestId(1, 1, 1)), now_ms=1_003)
    node.apply(RollbackOp("a", snapshot="1"), now_ms=1_004)
    node.apply(OpenUpdateOp("v2", 5_000, ["a"], epoch=2), now_ms=1_004)
    node.apply(AbortUpdateOp(1, "a", reason="red"), OpenUpdateOp("v3", 5_000, prefix="a"), now_ms=1_005)
    node.apply(StagePart("s", 0, [(7, memoryview(b"staged"))]), now_ms=1_005)
    for identity in node.machine.registry.by_name["a"].snapshots:
        node.machine.on_root(1, identity, lambda root: None)  # as answers do
    node.checkpoint()
    return node


def listing(node: DurableNode, tables: Iterable[str] = TABLES) -> str:
    store = node.storage.store
    lines = [f"{table} {key.hex()} {value.hex()}" for table in tables for key, value in store.rows(table)]
    return "\n".join(lines) + "\n"


def test_level_1_rows_match_golden_file(tmp_path):
    node = every_kind_of_row(tmp_path / "n")
    found = listing(node)
    assert {line.split()[0] for line in found.splitlines()} == set(TABLES) - {
        "author",
        "author_use",
        "clock",
        "deadline",
        "prior_deadline",
        "purge",
        "forgotten_label",
        "index",
        "update_tenant",
        "kv",
        "kv_author",
        "kv_log",
        "lease",
        "lock",
        "mark",
    }
    assert_golden(GOLDEN, found)


def test_key_rows_match_golden_file(tmp_path):
    node = DurableNode(str(tmp_path / "n"), [], level=1)
    node.apply(RaiseLevel(Build(2, "0.2.0")), now_ms=1_000)
    node.apply(KvOp([KvStep("set", "a/b", b"\x00\xff", 2**64 - 1), KvStep("set", "c", b"1")]), now_ms=1_001)
    node.apply(KvOp([KvStep("set", "a/b", b"2"), KvStep("delete", "c")]), now_ms=1_002)
    node.checkpoint()
    assert_golden(GOLDEN.parent / "checkpoint-kv.txt", listing(node, ("kv", "kv_log")))


def test_bulk_operation_rows_match_golden_file(tmp_path):
    node = DurableNode(str(tmp_path / "n"), [], limits=StateLimits(update_spaces_max=1), level=1)
    node.apply(RaiseLevel(Build(3, "0.3.0")), now_ms=1_000)
    node.apply(CreateSpaceOp("a"), CreateSpaceOp("b"), now_ms=1_001)
    node.apply(TakeSnapshotsOp(prefix="", label="good"), OpenUpdateOp("v2", 5_000, prefix=""), now_ms=1_002)
    node.apply(Tx("a", [(0, b"bad")]), AbortUpdateOp(1, reason="red"), now_ms=1_003)
    node.checkpoint()
    assert_golden(GOLDEN.parent / "checkpoint-marks.txt", listing(node, ("mark",)))


def test_clock_rows_match_golden_file(tmp_path):
    """And when a space was deleted, came back, and was deleted again."""
    node = DurableNode(str(tmp_path / "n"), [], level=1)
    node.apply(RaiseLevel(Build(DELETION_HISTORY, "0.4.0")), now_ms=1_000)
    node.apply(CreateSpaceOp("a"), DeleteSpaceOp("a"), now_ms=1_001)
    node.apply(RestoreSpaceOp("a"), now_ms=2_500)
    node.apply(DeleteSpaceOp("a"), now_ms=2_501)
    node.apply(Tick(), now_ms=2_502)
    node.checkpoint()
    assert_golden(GOLDEN.parent / "checkpoint-clock.txt", listing(node, ("clock", "space")))


def test_rollback_rows_match_golden_file(tmp_path):
    """A packed space and a large one remember a rollback of the whole state, of a part, and of some members."""
    node, names = DurableNode(str(tmp_path / "n"), [], level=1), {1: "a", 2: "b"}
    node.apply(RaiseLevel(Build(ROLLBACK_HISTORY, "0.5.0")), now_ms=1_000)
    node.apply(*map(CreateSpaceOp, names.values()), now_ms=1_001)
    node.apply(Tx("a", [(0, b"good")]), Tx("b", [(leaf << 20, b"good") for leaf in range(65)]), now_ms=1_002)
    for name in names.values():
        node.apply(Tx(name, [(0, b"bad")]), RollbackOp(name, to_lvc=1), now_ms=1_003)
    for lvc, only in ((3, "gold"), (4, "players/*/gold")):
        spaces = [
            Replacement(uid, lvc, 1, node.machine.space(name).size, (), UNCOMPRESSED_MARKER)
            for uid, name in names.items()
        ]
        node.apply(ReplacePartsOp("@good", spaces, {}, "", only, everywhere=only == "gold"), now_ms=1_004)
    node.apply(Tick(), now_ms=1_005)
    node.checkpoint()
    for space in map(node.machine.registry.by_name.get, names.values()):
        assert space.rollbacks == ((3, 1, 0), (4, 1, 1 << 32 | crc32(b"/gold")), (5, 1, 1))
    assert_golden(GOLDEN.parent / "checkpoint-rollbacks.txt", listing(node, (SPACE, "mark")))


def test_last_change_rows_match_golden_file(tmp_path):
    """A packed space and a large one have the place and time of their last change, and the head those of the level."""
    node = DurableNode(str(tmp_path / "n"), [], level=1)
    node.apply(RaiseLevel(Build(LAST_CHANGE_TIMES, "0.6.0")), now_ms=1_000)
    node.apply(CreateSpaceOp("a"), CreateSpaceOp("b"), now_ms=1_001)
    node.apply(Tx("a", [(0, b"good")]), Tx("b", [(leaf << 20, b"good") for leaf in range(65)]), now_ms=1_002)
    node.checkpoint()
    found = listing(node, ("state", SPACE))
    assert_golden(GOLDEN.parent / "checkpoint-changed.txt", found)
    packed = bytes.fromhex(next(line for line in found.splitlines() if line.startswith(SPACE)).split()[2])
    stamp_stop = 156 + 5 + 16 + 44 + unpack_from("<I", packed, 10)[0]  # one leaf, entry and undo record
    assert (packed[0], unpack_from("<QQQ", packed, stamp_stop - 24)) == (2, (3, 1_001_002, 0))


def test_retention_rows_match_golden_file(tmp_path, monkeypatch):
    """The rows contain the ledger, a pruned bulk snapshot, removals with their causes, and the policy `baseline`."""
    monkeypatch.setattr(bulk, "OPERATIONS_MAX", 1)
    node = DurableNode(str(tmp_path / "n"), [], level=1, limits=StateLimits(update_spaces_max=1))
    node.apply(RaiseLevel(Build(SNAPSHOT_ORIGINS, "0.9.0")), now_ms=1_000)
    node.apply(*(CreateSpaceOp(name, policy={"baseline": 1, "ring": 1}) for name in "ab"), now_ms=1_001)
    node.apply(Tx("b", [(leaf << 20, b"good") for leaf in range(65)]), now_ms=1_002)
    node.apply(*(TakeSnapshotsOp([name]) for name in "abab"), now_ms=1_003)
    for label in ("v1", "v2"):
        node.apply(TakeSnapshotsOp(prefix="", label=label), now_ms=1_004)
    node.checkpoint()
    assert_golden(GOLDEN.parent / "checkpoint-retention.txt", listing(node, (SPACE, "mark")), level=SNAPSHOT_ORIGINS)


def test_undo_snapshot_with_deleted_names_matches_golden_file(tmp_path):
    node = DurableNode(str(tmp_path / "n"), [], level=1)
    node.apply(RaiseLevel(Build(UNDOABLE_DELETIONS, "0.10.0")), now_ms=1_000)
    node.apply(CreateSpaceOp("old"), TakeSnapshotsOp(prefix="", label="good"), CreateSpaceOp("new"), now_ms=1_001)
    node.apply(RollbackSpacesOp("@good", ""), now_ms=1_002)
    node.checkpoint()
    assert_golden(GOLDEN.parent / "checkpoint-deleting-undo.txt", listing(node, ("mark",)), level=UNDOABLE_DELETIONS)


def test_undo_snapshot_of_a_large_rollback_matches_golden_file(tmp_path, monkeypatch):
    monkeypatch.setattr(many_spaces, "UNDO_LIST_SPACES_MAX", 1)
    node = DurableNode(str(tmp_path / "n"), [], level=1)
    node.apply(RaiseLevel(Build(UNDOABLE_DELETIONS, "0.10.0")), now_ms=1_000)
    node.apply(CreateSpaceOp("old"), TakeSnapshotsOp(prefix="", label="good"), now_ms=1_001)
    node.apply(CreateSpaceOp("new"), CreateSpaceOp("newer"), RollbackSpacesOp("@good", ""), now_ms=1_002)
    node.checkpoint()
    assert_golden(GOLDEN.parent / "checkpoint-large-undo.txt", listing(node, ("mark",)), level=UNDOABLE_DELETIONS)


def test_rollback_of_some_members_matches_golden_file(tmp_path):
    node = DurableNode(str(tmp_path / "n"), [], level=1)
    node.apply(RaiseLevel(Build(DISTINCT_UNDOS, "0.10.0")), now_ms=1_000)
    node.apply(CreateSpaceOp("a"), Tx("a", [(0, b"good")]), Tx("a", [(0, b"bad")]), now_ms=1_001)
    replacement = Replacement(1, 2, 1, 4, (0,), pack_pages([b"good".ljust(4096, b"\0")]), None)
    node.apply(ReplacePartsOp("14:05", [replacement], {4096: 1}, "", "players/*/gold"), now_ms=1_002)
    node.apply(Tick(), now_ms=1_003)
    node.checkpoint()
    assert [rollback.part for rollback in node.machine.registry.by_name["a"].rollbacks] == [3]
    assert_golden(GOLDEN.parent / "checkpoint-members.txt", listing(node, (SPACE, "mark")), level=DISTINCT_UNDOS)


def test_last_uses_of_authors_match_golden_file(tmp_path):
    node = DurableNode(str(tmp_path / "n"), [], level=AUTHOR_LAST_USE - 1)
    for name in "ab":
        node.apply(CreateSpaceOp(name, ident=Authored(Author(None, name, "::1"))), now_ms=1_000)
    node.apply(RaiseLevel(Build(AUTHOR_LAST_USE, "0.11.0")), now_ms=1_001)
    node.apply(Tx("b", [(0, b"x")], ident=Authored(2)), now_ms=7_200_000)
    node.checkpoint()
    assert node.machine.registry.authors.last_uses.rows == {2: 3}
    found = listing(node, ("author", "author_use"))
    assert_golden(GOLDEN.parent / "checkpoint-authors.txt", found, level=AUTHOR_LAST_USE)


def test_tenants_of_keys_and_updates_match_golden_file(tmp_path):
    node = DurableNode(str(tmp_path / "n"), [], level=TENANT_SHARES, limits=StateLimits(updates_kept_max=2))
    for update_id, tenant in enumerate(["shop", "game", "game", "game", "game"], 1):
        author = Author(tenant, "", "::1")
        node.apply(CreateSpaceOp(tenant, ident=Authored(author, Key(tenant, b"f" * 16))), now_ms=1_000)
        node.apply(OpenUpdateOp("v2", 5_000, [tenant], ident=Authored(author)), AbortUpdateOp(update_id), now_ms=1_000)
    node.checkpoint()
    assert node.machine.registry.updates.overflow.forgotten_labels.rows == {"v2": 2}
    rows = listing(node, ("key", "update_tenant", "forgotten_label"))
    assert_golden(GOLDEN.parent / "checkpoint-tenants.txt", rows, level=TENANT_SHARES)


def test_index_declarations_match_golden_file(tmp_path):
    node = DurableNode(str(tmp_path / "n"), [], level=14)
    node.apply(CreateIndexOp("match:", ["status", "host/name"], Key("k", b"f" * 16)), now_ms=1_000)
    node.apply(CreateIndexOp("", ["gold"]), now_ms=1_000)
    node.checkpoint()
    assert_golden(GOLDEN.parent / "checkpoint-indexes.txt", listing(node, ("index", "key")), level=14)


def test_deadlines_match_golden_file(tmp_path):
    node = DurableNode(str(tmp_path / "n"), [], level=14)
    node.apply(ExpiringCreateOp("expired", Key("k", b"f" * 16), ttl_ms=5), CreateSpaceOp("added"), now_ms=1_000)
    node.apply(OpenUpdateOp("v2", 60_000, ["expired", "added"]), ExpireOp("added", 30_000), now_ms=1_000)
    node.apply_raw(encode_command([Tick()], stamp_ms=RESUMED, wall_ms=node.machine.wall_ms + 700))
    node.checkpoint()
    rows = listing(node, ("deadline", "prior_deadline", "update", "key"))
    assert_golden(GOLDEN.parent / "checkpoint-deadlines.txt", rows, level=14)


def test_purges_match_golden_file(tmp_path):
    node = DurableNode(str(tmp_path / "n"), [], level=14)
    node.apply(
        ExpiringCreateOp("session:1", ttl_ms=5), CreateSpaceOp("guild-1"), DeleteSpaceOp("guild-1"), now_ms=1_000
    )
    node.apply(PurgeOp(), now_ms=2_000)
    node.checkpoint()
    assert_golden(GOLDEN.parent / "checkpoint-purges.txt", listing(node, ("purge",)), level=14)


def test_locks_match_golden_file(tmp_path):
    node = DurableNode(str(tmp_path / "n"), [], level=14)
    holder, request_id = HolderRecord("h1", 10_000), Authored(Author("ci", "game 2", "10.0.0.7"), Key("k", b"f" * 16))
    node.apply(AcquireLockOp("held", holder, request_id), AcquireLockOp("broken", holder), now_ms=1_000)
    node.apply(ReleaseLockOp("broken"), now_ms=1_000)
    node.checkpoint()
    assert_golden(GOLDEN.parent / "checkpoint-locks.txt", listing(node, ("lock", "lease", "key")), level=14)


def test_retired_fences_match_golden_file(tmp_path, monkeypatch):
    monkeypatch.setattr(fences, "RECENT_FENCES_MAX", 1)
    node = DurableNode(str(tmp_path / "n"), [], level=RETIRED_FENCES)
    for name in "ab":
        node.apply(CreateSpaceOp(name), TakeSnapshotsOp(prefix=name, label="good"), now_ms=1_000)
        node.apply(RollbackSpacesOp("@good", name), now_ms=1_001)
    node.checkpoint()
    assert node.machine.registry.bulk.retired_fence_seqs == {3}
    assert_golden(GOLDEN.parent / "checkpoint-fences.txt", listing(node, ("mark",)), level=RETIRED_FENCES)


def test_blob_row_with_holes_matches_golden_file(tmp_path):
    """Of five records of 194 bytes, the second and the fourth are still in their windows."""
    node = DurableNode(str(tmp_path / "n"), [], level=1)
    node.apply(RaiseLevel(Build(SPARSE_UNDO_BLOBS, "0.6.0")), now_ms=1)
    node.apply(*(CreateSpaceOp(name, policy={"undo_bytes": 0}) for name in "abcde"), now_ms=1)
    for names in ("abcde", "abcde", "ace"):
        node.apply(*(Tx(name, [(0, name.encode() * 10)]) for name in names), now_ms=2)
    book = node.machine.registry.undo_index
    book.move_blob(2, book.needed_parts(2))
    node.checkpoint()
    found = listing(node, ("blob",))
    assert_golden(GOLDEN.parent / "checkpoint-holes.txt", found)
    pieces = msgspec.msgpack.decode(bytes.fromhex(found.split()[2])[:-4])
    assert [(position != 0, nbytes) for position, nbytes in pieces] == [(False, 194), (True, 194)] * 2


def test_leaf_matches_documented_layout(tmp_path):
    """docs/internals/format.md read by a second implementation."""
    rows = [line.split() for line in GOLDEN.read_text().splitlines()]
    key, stored = next((bytes.fromhex(key), bytes.fromhex(value)) for table, key, value in rows if table == LEAF)
    assert int.from_bytes(stored[-4:], "big") == crc32(stored[:-4], crc32(key))
    value = stored[:-4]
    assert value[0] == 12 and value[1] == LZ4_BLOCK
    pages, block_bytes = int.from_bytes(value[2:4], "big"), int.from_bytes(value[4:8], "big")
    assert pages == 2 and len(value) == 8 + block_bytes + pages * 16 + 16
    leaf = unpack_leaf(verify_and_strip_checksum("p", LEAF, key, stored), "p")
    assert leaf.page_size == 4096 and len(leaf.slots) == 2 and leaf.digest == value[-16:]


def test_incompressible_leaf_round_trips(tmp_path):
    disk = RealDisk()
    disk.makedirs(str(tmp_path / "h"))
    heap = HeapSet(disk, str(tmp_path / "h"), **HEAP_OPTIONS).get(4096)
    heap.ensure_free_slots(256)
    noise = (tmp_path / "noise").read_bytes() if (tmp_path / "noise").exists() else disk.entropy(2048 + 1024)
    slots = b"".join(heap.alloc().to_bytes(4, "little") for _ in range(256))
    leaf = Leaf(heap, bytearray(noise[:2048] + slots + noise[2048:]), FROZEN)
    hash_leaf(heap, leaf)
    raw = pack_leaf(leaf)
    stored = unpack_leaf(memoryview(raw), "p")
    assert stored.block == bytes(leaf.block) and stored.digest == leaf.digest
    assert raw[1] in (RAW_BLOCK, LZ4_BLOCK) and len(stored.digests) == 256


def test_packed_space_rows_match_golden_file(tmp_path):
    """From level PACKED_SPACES on a small space is one row, with its snapshots and all that its undo records hold."""
    node = DurableNode(str(tmp_path / "n"), [], level=1)
    node.apply(RaiseLevel(Build(PACKED_SPACES, "0.3.0")), now_ms=1_000)
    node.apply(CreateSpaceOp("a"), Tx("a", [(0, memoryview(b"page 0")), (5000, memoryview(b"page 1"))]), now_ms=1_001)
    node.apply(TakeSnapshotsOp(["a"], label="base", ttl_ms=9_000), now_ms=1_002)
    node.apply(Tx("a", [(0, memoryview(b"PAGE"))]), RollbackOp("a", snapshot="1"), now_ms=1_003)
    node.checkpoint()
    assert not list(node.storage.store.rows(LEAF))
    assert_golden(GOLDEN.parent / "checkpoint-packed.txt", listing(node, (SPACE,)))


def test_packed_space_matches_documented_layout(tmp_path):
    """docs/internals/format.md read by a second implementation."""
    _, key, stored = (GOLDEN.parent / "checkpoint-packed.txt").read_text().split()
    raw = bytes.fromhex(stored)
    assert int.from_bytes(raw[-4:], "big") == crc32(raw[:-4], crc32(bytes.fromhex(key)))
    version, special, retains, snapshots, live, taken, kept, cold_bytes, retained_bytes, counted = unpack_from(
        "<BBBBHHHIQQ", raw
    )
    assert (version, special, retains, snapshots, live, taken, kept) == (1, 1, 1, 2, 2, 4, 2)
    assert 0 <= retained_bytes < counted
    shift, leaves, records, first_lvc = unpack_from("<BBIQ", raw, 30)
    assert (shift, leaves, records, first_lvc) == (12, 1, 3, 1)
    assert unpack_from("<IB", raw, 156) == (0, 2), "the entries of leaf 0"
    slots_at = 156 + 5 + 12 * live
    records_at = slots_at + 4 * live
    cold_at = records_at + 44 * records
    places = [unpack_from("<QQIIQQI", raw, at) for at in range(records_at, cold_at, 44)]
    assert [place[0] >> POSITION_BITS for place in places] == [2, 4, 4] and sum(place[4] for place in places) == counted
    others_at = cold_at + cold_bytes
    rest_at, pages_at = others_at + 4 * (taken + kept), len(raw) - 4 - 16 - 16 * (live + taken + kept)
    name_bytes, policy_bytes = raw[cold_at : cold_at + 2]
    policy_at = cold_at + 2 + name_bytes
    assert raw[cold_at + 2 : policy_at] == b"a"
    assert len(msgspec.msgpack.decode(raw[policy_at : policy_at + policy_bytes])) == 8
    *_, tables, facts = msgspec.msgpack.decode(raw[policy_at + policy_bytes : others_at])
    assert [len(said) // 12 for table in tables for _, said in table] == [2, 2] and len(facts) == snapshots
    roots, retained = msgspec.msgpack.decode(raw[rest_at:pages_at])
    assert ([root is not None for root in roots], [lvc for lvc, _ in retained]) == ([True, False], [3])
    slots = unpack_from(f"<{live}I", raw, slots_at) + unpack_from(f"<{taken}I", raw, others_at)
    hasher = blake3(derive_key_context="lastgood v1 small space")
    hasher.update(raw[30:slots_at] + raw[cold_at:others_at] + raw[pages_at : pages_at + 16 * len(slots)])
    hasher.update(bytes(slot != 0 for slot in slots))
    assert hasher.digest(length=16) == raw[-20:-4]


@settings(max_examples=200)
@given(st.binary(max_size=20), st.binary(max_size=200), st.data())
def test_row_checksum_detects_any_flipped_bit(key, value, data):
    stored = bytearray(append_checksum(key, value))
    assert verify_and_strip_checksum("p", "t", key, bytes(stored)) == value
    assert have_valid_checksums([key, key], [bytes(stored), bytes(stored)])
    stored[data.draw(st.integers(0, len(stored) - 1))] ^= 1 << data.draw(st.integers(0, 7))
    with pytest.raises(Corrupt):
        verify_and_strip_checksum("p", "t", key, bytes(stored))
    assert not have_valid_checksums([key, key], [append_checksum(key, value), bytes(stored)])

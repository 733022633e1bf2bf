"""The feature level is raised through the log, stored in checkpoints, covered by digests, and refused if unknown."""

import hashlib
from pathlib import Path

import msgspec
import pytest

from lastgood_server.node.checkpoint.recovery import open_storage
from lastgood_server.node.checkpoint.rows import HEADER_KEY, STATE, CheckpointHeader, verify_and_strip_checksum
from lastgood_server.node.log.commands import Audit, CreateSpaceOp, RaiseLevel
from lastgood_server.node.log.levels import FIRST_BUILD, LEVEL, Build, NewerLevel
from lastgood_server.node.log.limits import SPACES_MAX, StateLimits
from lastgood_server.node.pages.heap import HeapSet
from lastgood_server.node.state.audit import Auditor
from lastgood_server.node.state.image import ExtendedMeta, StateMeta
from lastgood_server.wal.disk import RealDisk
from tests.unit.node.durable import LIMITS, UNDO, DurableNode
from tests.unit.node.rig import HEAP_OPTIONS

GOLDEN = Path(__file__).parents[3] / "golden" / "node" / "checkpoint-raised.txt"
SECOND, THIRD = Build(2, "0.2.0"), Build(3, "0.3.0")


def raised(folder: Path, build: Build = SECOND) -> DurableNode:
    node = DurableNode(str(folder), [], level=1)
    node.apply(CreateSpaceOp("a"), now_ms=1_000)
    node.apply(RaiseLevel(build), now_ms=0)
    node.checkpoint()
    return node


def head(node: DurableNode) -> bytes:
    store = node.storage.store
    return bytes(verify_and_strip_checksum(store.path, STATE, HEADER_KEY, store.get(STATE, HEADER_KEY) or b""))


def files(folder: Path) -> dict[str, str]:
    found = [path for path in sorted(folder.rglob("*")) if path.is_file() and path.name != "lock.mdb"]
    return {str(path): hashlib.sha256(path.read_bytes()).hexdigest() for path in found}


def reopen(folder: Path, build: Build) -> None:
    disk = RealDisk()
    heaps = HeapSet(disk, f"{folder}/heap", **HEAP_OPTIONS)
    try:
        storage = open_storage(disk, str(folder), heaps, undo_config=UNDO, ballast_bytes=0, build=build)
        storage.store.close()
        storage.undo.close()
    finally:
        heaps.close()


def test_level_never_decreases(tmp_path):
    node = DurableNode(str(tmp_path), [], level=1)
    registry = node.machine.registry
    assert registry.level == 1 and registry.required_build == FIRST_BUILD
    for build, level in ((THIRD, 3), (SECOND, 3), (THIRD._replace(release="0.4.0"), 3), (Build(4, "1.0"), 4)):
        node.apply(RaiseLevel(build), now_ms=0)
        assert registry.level == level
    assert registry.required_build == Build(4, "1.0")


def test_restart_recovers_the_level_from_checkpoint_and_log(tmp_path):
    node = raised(tmp_path)
    log = node.log
    node.close()
    node = DurableNode(str(tmp_path), log, build=THIRD, level=1)
    assert node.replayed == 0 and node.machine.registry.required_build == SECOND
    node.apply(RaiseLevel(THIRD), now_ms=0)
    node.close()
    node = DurableNode(str(tmp_path), log, build=THIRD, level=1)
    assert node.replayed == 1 and node.machine.registry.required_build == THIRD
    assert node.machine.registry.limits == msgspec.structs.replace(LIMITS, spaces_max=SPACES_MAX)


def test_checkpoint_head_encoding_is_stable(tmp_path):
    raw = head(raised(tmp_path))
    assert raw.hex() == GOLDEN.read_text().strip(), "it is written differently now: that needs a new version"
    assert msgspec.msgpack.decode(raw, type=CheckpointHeader).meta.extended_meta == ExtendedMeta(SECOND, LIMITS)


def test_a_release_without_levels_refuses_the_state(tmp_path):
    """It would go on with it in the old way."""

    class FirstMeta(msgspec.Struct, array_like=True):
        applied_index: int
        applied_term: int
        now_ms: int
        counter: int
        cluster_id: str | None
        incarnations: dict[str, str]
        limits: StateLimits

    meta = msgspec.msgpack.decode(head(raised(tmp_path / "a")))[-1]
    with pytest.raises(msgspec.ValidationError):
        msgspec.convert(meta, FirstMeta)
    node = DurableNode(str(tmp_path / "b"), [], level=1)
    node.apply(CreateSpaceOp("a"), now_ms=1_000)
    node.checkpoint()
    assert msgspec.convert(msgspec.msgpack.decode(head(node))[-1], FirstMeta).limits == LIMITS


def test_unsupported_level_is_refused_without_modifying_files(tmp_path):
    newer = Build(LEVEL + 1, "9.0.0")
    raised(tmp_path, newer).close()
    reopen(tmp_path, newer)
    before = files(tmp_path)
    with pytest.raises(
        NewerLevel, match=rf"level is {LEVEL + 1}, but this build supports only 2: install lastgood >= 9\.0\.0"
    ):
        reopen(tmp_path, SECOND)
    assert files(tmp_path) == before
    reopen(tmp_path, newer)


def digests(folder: Path, build: Build) -> list[bytes | None]:
    """Of the audit and of the checkpoint of a state at that level."""
    node = DurableNode(str(folder), [], level=1)
    found: list[bytes | None] = []
    node.machine.audit_with(Auditor(lambda task: task(), lambda task: task(), lambda _, digest: found.append(digest)))
    node.apply(RaiseLevel(build), now_ms=0)
    node.apply(Audit(), now_ms=0)
    node.checkpoint()
    return [*found, node.storage.base.digest]


def test_audit_and_checkpoint_digests_depend_on_the_level(tmp_path):
    found = [digest for build in (FIRST_BUILD, SECOND, THIRD) for digest in digests(tmp_path / str(build.level), build)]
    assert None not in found and len(set(found)) == 6
    assert digests(tmp_path / "again", SECOND) == found[2:4]


@pytest.mark.parametrize("level", range(2, LEVEL + 1))
def test_state_metadata_is_reencoded_byte_for_byte(level: int) -> None:
    """Also below the level that brought its newest members: digests cover these bytes, and older builds read them."""
    limits = ExtendedMeta(Build(level, "1.0"), StateLimits()).stored
    meta = StateMeta(7, 1, 5, 0, "c", {}, limits, 0, 0, {}, 0)
    raw = msgspec.msgpack.encode(meta)
    assert msgspec.msgpack.encode(msgspec.msgpack.decode(raw, type=StateMeta)) == raw

"""`lastgood cluster restore`, on saves that are built without a running cluster."""

import asyncio
import json
import os
import random
import sqlite3
import subprocess
import sys
from contextlib import closing
from datetime import datetime
from pathlib import Path

import msgspec
import pytest
from click.testing import CliRunner

from lastgood.api.fleet import SHARES
from lastgood.api.operation import FLEET_MAP
from lastgood_server.cluster import identity as identities
from lastgood_server.cluster.answer import rfc3339
from lastgood_server.cluster.config import NodeConfig
from lastgood_server.cluster.storage.node_storage import open_node
from lastgood_server.cluster.storage.save_marker import ArchiveLimits, is_save, read_marker, write_marker
from lastgood_server.cluster.storage.startup_errors import FolderDamaged
from lastgood_server.cluster.system import real_system
from lastgood_server.node.archive.gaps import Gap, GapKind
from lastgood_server.node.archive.retention_tiers import DAY_MS, DEFAULT_DETAIL_RETENTION_MS
from lastgood_server.node.archive.runs import ChangesDatabase
from lastgood_server.node.log import commands as ops
from lastgood_server.node.log.members import MemberRecord
from lastgood_server.node.tables.lineage import RECOVERY_COUNTER_JUMP, recovery_count
from lastgood_server.tools.cli.cluster import restore as restore_command
from lastgood_server.tools.cli.cluster import restore_storage
from lastgood_server.tools.cli.cluster.offline_node import OfflineNode
from lastgood_server.tools.cli.main import cli
from lastgood_server.wal.disk import RealDisk
from tests.tiers import slow_after
from tests.unit.tools.cli.cluster.restoring import ARCHIVE, SIZES, STEP_MS, files_of, make_save, restore

HOLD_LOCK = """
import sys
from lastgood_server.cluster.storage.directory_lock import DirectoryLock
lock = DirectoryLock.take(sys.argv[1])
print(flush=True)
sys.stdin.read()
"""


def examine(directory, query):
    """Returns the result of the coroutine function `query` for a restored node."""

    async def run():
        system = real_system()
        with closing(OfflineNode(system, str(directory), identities.read(system.disk, str(directory)))) as node:
            await node.archive_changes()
            return await query(node)

    return asyncio.run(run())


def registry_of(directory):
    async def registry(node):
        return node.machine.registry

    return examine(directory, registry)


@pytest.fixture
def save(tmp_path):
    make_save(tmp_path / "save")
    return tmp_path / "save"


@pytest.fixture
def target(tmp_path):
    return tmp_path / "new"


@pytest.mark.promise(of="history")
@pytest.mark.parametrize("archive", [ARCHIVE, ArchiveLimits(0, DEFAULT_DETAIL_RETENTION_MS)], ids=["archive", "none"])
def test_every_saved_moment_is_readable_although_only_the_undo_log_had_it(tmp_path, target, archive):
    history = make_save(tmp_path / "save", ops.OpenUpdateOp("v2", 60_000, [*SIZES]), archive=archive)
    assert json.loads(restore(tmp_path / "save", target, "--json").stdout)["missing_history"] == []

    async def read_history(node):
        for name, at_ms, expected in history:
            version = await node.archivist.pin(name, await node.archivist.lvc_at(name, at_ms + STEP_MS // 2))
            assert version.read(0, version.size) == expected

    examine(target, read_history)


def test_save_is_only_read(save, target, monkeypatch):
    (save / "transfer").mkdir()
    (save / "transfer" / "leftover").write_bytes(b"x")
    files_before = files_of(save)
    open_file = os.open

    def open_as_on_a_read_only_mount(path, flags, *arguments, **options):
        assert not (Path(path).is_relative_to(save) and flags & (os.O_RDWR | os.O_WRONLY | os.O_CREAT)), path
        return open_file(path, flags, *arguments, **options)

    monkeypatch.setattr(os, "open", open_as_on_a_read_only_mount)
    restore(save, target)
    assert files_of(save) == files_before
    assert not is_save(RealDisk(), str(target)) and not (target / "transfer").exists()
    assert target.stat().st_mode & 0o777 == 0o700
    assert CliRunner().invoke(cli, ["verify", str(target)]).exit_code == 0


def test_successor_and_copy_are_the_only_member_and_share_no_identity(save, tmp_path):
    restore(save, tmp_path / "successor")
    restore(save, tmp_path / "copy", "--copy", name="staging")
    incarnations = {identities.read(RealDisk(), str(save)).incarnation}
    saved_key = read_marker(RealDisk(), str(save)).cluster_key
    keys = {saved_key}
    epochs = set()
    for name, cluster_id, ancestor_keys in (("successor", "games-2", [saved_key]), ("copy", "staging", [])):
        identity = identities.read(RealDisk(), str(tmp_path / name))
        registry = registry_of(tmp_path / name)
        assert (identity.node_id, identity.cluster_id, registry.cluster_id) == ("n2", cluster_id, cluster_id)
        assert registry.configuration.members == (MemberRecord("n2", identity.incarnation),)
        assert [ancestor.key for ancestor in registry.lineage.ancestors] == ancestor_keys
        space = registry.metadata_of(registry.spaces.uid_of("small"))
        assert space.lvc == RECOVERY_COUNTER_JUMP + 3 and recovery_count(space.epoch) == 1
        incarnations.add(identity.incarnation)
        keys.add(registry.cluster_key)
        epochs.add(space.epoch)
    assert (len(incarnations), len(keys), len(epochs)) == (3, 3, 2)


def test_open_updates_are_reported_and_overdue_ones_are_rolled_back(tmp_path, target):
    updates = ops.OpenUpdateOp("overdue", 60_000, ["small"]), ops.OpenUpdateOp("pending", 3_000_000, ["large"])
    history = make_save(tmp_path / "save", *updates, ops.Tx("small", [(0, b"bad")]), age_ms=600_000)
    result = restore(tmp_path / "save", target, "--json")
    report = json.loads(result.stdout)
    assert report["rolled_back_updates"] == [{"id": 1, "label": "overdue"}]
    assert report["open_updates"] == [{"id": 2, "label": "pending"}]
    assert "overdue (update 1)" in result.stderr and "pending (update 2)" in result.stderr

    async def read_small(node):
        last_entry_ms = round(datetime.fromisoformat(report["last_entry_at"]).timestamp() * 1000)
        saved_version = await node.archivist.pin("small", await node.archivist.lvc_at("small", last_entry_ms))
        return bytes(node.machine.read("small", 0, None).data), saved_version.read(0, 3)

    content_before_update = [content for name, _, content in history if name == "small"][-1]
    assert examine(target, read_small) == (content_before_update, b"bad")


def test_missing_history_is_reported(save, target):
    with closing(ChangesDatabase(sqlite3.connect(save / "changes.sqlite"))) as runs:
        runs.gaps.put(GapKind.LOST, [Gap(1, 0, 1, 1_000, 2_000), Gap(1, 5, 6, 8_000, 9_000)])
        runs.record(runs.progress)
    result = restore(save, target, "--json")
    expected = {"space": "small", "since": rfc3339(1_000), "until": rfc3339(9_000)}
    assert json.loads(result.stdout)["missing_history"] == [expected]
    assert "the cluster save lacks history of 1 space: small (from " in result.stderr


def test_recent_save_needs_no_warning(save, target):
    result = restore(save, target)
    assert result.stderr == ""
    assert 'cluster_id = "games-2"' in result.stdout and "lastgood members add" in result.stdout
    assert "--wait 1h" in result.stdout and "lastgood up" not in result.stdout


def test_history_that_exceeds_the_limit_of_the_saved_cluster_is_reported(tmp_path, target):
    writes = [ops.Tx("small", [(0, random.Random(seed).randbytes(200_000))]) for seed in range(30)]
    make_save(tmp_path / "save", *writes, archive=msgspec.structs.replace(ARCHIVE, capacity_bytes=4 << 20))
    (warning,) = json.loads(restore(tmp_path / "save", target, "--json").stdout)["warnings"]
    needed_mib = (sum(path.stat().st_size for path in target.glob("*.sqlite")) >> 20) + 1
    assert "only 4.0 MiB" in warning and f'at least "{needed_mib}MiB"' in warning


def test_old_save_and_smaller_archive_are_reported_with_the_settings_that_keep_the_history(tmp_path, target):
    archive = ArchiveLimits(capacity_bytes=100 << 30, changes_ms=3 * DAY_MS, age_ms_max=30 * DAY_MS)
    make_save(tmp_path / "save", age_ms=20 * DAY_MS, archive=archive)
    report = json.loads(restore(tmp_path / "save", target, "--json").stdout)
    smaller_archive, old_save = report["warnings"]
    assert "the saved cluster allowed 100.0 GiB" in smaller_archive
    assert "20 d old" in old_save and 'archive_changes_ms = "23d"' in old_save
    expected = {"archive_bytes": "102400MiB", "archive_changes_ms": "3d", "archive_age_ms_max": "30d"}
    assert report["settings"].items() >= expected.items()


@pytest.mark.parametrize(
    "pattern",
    slow_after(1, ["heap/pages-*", "undo/*.seg", "journal/*.seg", "checkpoint/data.mdb", "changes.sqlite", "identity"]),
)
@pytest.mark.parametrize("fault", ["overwritten", "missing"])
def test_corrupt_save_is_refused_and_leaves_nothing(save, target, pattern, fault):
    for path in save.glob(pattern):
        if fault == "missing":
            path.unlink()
        else:
            with path.open("r+b") as file:
                file.write(b"\xa5" * min(path.stat().st_size, 1 << 20))
    message = restore(save, target, code=1).stderr
    assert "the cluster save is corrupt" in message and str(save) in message and str(target) not in message
    assert not target.exists()


def test_invalid_requests_change_nothing(save, target, tmp_path):
    assert "is not a cluster save" in restore(tmp_path, tmp_path.parent / "elsewhere", code=1).stderr
    assert "ID of the saved cluster" in restore(save, target, name="games", code=2).stderr
    assert "not a valid ID" in restore(save, target, name="a b", code=2).stderr
    assert "inside the cluster save" in restore(save, save / "new", code=2).stderr
    with subprocess.Popen([sys.executable, "-c", HOLD_LOCK, save], stdin=-1, stdout=-1) as running_save:
        running_save.stdout.readline()
        assert f"in use by process {running_save.pid}" in restore(save, target, code=1).stderr
    assert not target.exists()

    target.mkdir()
    (target / "notes").write_text("mine")
    assert "is not empty: it contains notes" in restore(save, target, code=1).stderr
    assert [path.name for path in target.iterdir()] == ["notes"]

    marker = msgspec.structs.replace(read_marker(RealDisk(), str(save)), completed_ms=0)
    write_marker(RealDisk(), str(save), marker)
    assert "has not completed" in restore(save, tmp_path / "other", code=1).stderr


def test_member_of_a_fleet_cannot_be_copied(tmp_path, target):
    fleet_map = json.dumps({"version": 1, "clusters": {"a": "http://a"}, "shares": "a" * SHARES}).encode()
    make_save(tmp_path / "save", ops.KvOp([ops.KvStep("set", FLEET_MAP, fleet_map)]))
    assert "belongs to a fleet" in restore(tmp_path / "save", target, "--copy", code=1).stderr
    assert not target.exists()
    restore(tmp_path / "save", target)


@pytest.mark.parametrize(
    ("owner", "step"),
    [(restore_command, "verify_data"), (restore_storage, "_apply_restore"), (identities, "install")],
    ids=["copied", "reassigned", "converted"],
)
def test_no_node_starts_on_an_interrupted_restore(save, target, monkeypatch, owner, step):
    def fail(*_, **__):
        raise OSError("power failure")

    target.mkdir()
    monkeypatch.setattr(owner, step, fail)
    monkeypatch.setattr(restore_command, "discard_content", lambda _: None)
    restore(save, target, code=1)
    for cluster_id in ("games", "games-2"):
        with pytest.raises(FolderDamaged, match="identity is missing"):
            open_node(NodeConfig(id="n2", cluster_id=cluster_id, data=str(target)), real_system(), None, None)

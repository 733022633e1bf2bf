"""Only evidence in the data makes a starting node discard its state."""

import errno
import os
import resource
import shutil
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import lmdb
import pytest
from click.testing import CliRunner

from lastgood_server.cluster import identity
from lastgood_server.cluster.config import NodeConfig, Peer
from lastgood_server.cluster.storage import lost_state
from lastgood_server.cluster.storage.node_storage import open_node
from lastgood_server.cluster.storage.save_marker import MARKER_FILE
from lastgood_server.cluster.storage.startup_errors import FolderDamaged
from lastgood_server.cluster.system import real_system
from lastgood_server.node.checkpoint import probe
from lastgood_server.node.checkpoint.lmdb_errors import META_PAGE
from lastgood_server.node.checkpoint.rows import TABLES
from lastgood_server.node.checkpoint.store import CheckpointStore
from lastgood_server.node.pages.heap import HeapFull
from lastgood_server.tools.cli.main import cli
from lastgood_server.wal.checks import Corrupt, FailStop
from lastgood_server.wal.disk import RealDisk
from tests.unit.tools.cli.cluster.restoring import SIZES, make_save

PEERS = tuple(Peer(id=name, http=f"http://{name}:1", raft=f"{name}:2", bulk=f"{name}:3") for name in ("n1", "n2"))


@pytest.fixture(scope="module")
def save(tmp_path_factory):
    directory = tmp_path_factory.mktemp("startup") / "save"
    make_save(directory)
    return directory


@pytest.fixture
def data(save, tmp_path):
    """A member's data directory, whose journal no longer has the entries before the checkpoint."""
    return Path(shutil.copytree(save, tmp_path / "data", ignore=shutil.ignore_patterns(MARKER_FILE)))


def start(data, *, peers=PEERS, disk=None):
    """Opens the storage as a node does. Returns the reason why it rejected its state, and its spaces."""
    config = NodeConfig(id="n2", cluster_id="games", data=str(data), peers=peers, ballast_bytes=0)
    with ThreadPoolExecutor(1) as pool:
        _, storage = open_node(config, replace(real_system(), disk=disk or RealDisk()), pool, lambda call: call())
    try:
        return storage.damage, set(storage.machine.registry.by_name)
    finally:
        storage.close()


def assert_state_is_kept(data):
    assert not (data / "void").exists()
    assert not (data / "damaged").exists()
    assert start(data) == (None, set(SIZES))


def before_the_probe_reads(monkeypatch, action):
    parent_pid, open_lmdb = os.getpid(), lmdb.open

    def open_after_action(*arguments, **options):
        if os.getpid() != parent_pid:
            action()
        return open_lmdb(*arguments, **options)

    monkeypatch.setattr(lmdb, "open", open_after_action)


def kill_with(signal_number):
    def kill():
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
        with suppress(OSError):  # SIGKILL cannot have a handler.
            signal.signal(signal_number, signal.SIG_DFL)
        os.kill(os.getpid(), signal_number)

    return kill


def spin():
    while True:
        pass


def fail_with(code):
    def fail():
        error = lmdb.Error(os.strerror(code))
        error.code = code
        raise error

    return fail


@pytest.mark.promise(of="integrity")
def test_slow_check_is_waited_for(data, monkeypatch):
    monkeypatch.setattr(probe, "CPU_BASE_S", 0.3)
    before_the_probe_reads(monkeypatch, lambda: time.sleep(1.2))
    assert start(data) == (None, set(SIZES))


@pytest.mark.parametrize(
    "action",
    [
        pytest.param(kill_with(signal.SIGKILL), id="SIGKILL"),
        pytest.param(kill_with(signal.SIGTERM), id="SIGTERM"),
        pytest.param(kill_with(signal.SIGHUP), id="SIGHUP"),
        pytest.param(Mock(side_effect=MemoryError), id="MemoryError"),
        pytest.param(lambda: resource.setrlimit(resource.RLIMIT_AS, (0, 0)), id="memory limit"),
        pytest.param(fail_with(errno.ETIMEDOUT), id="ETIMEDOUT"),
    ],
)
def test_interrupted_check_changes_nothing(data, monkeypatch, action):
    with monkeypatch.context() as patches:
        before_the_probe_reads(patches, action)
        with pytest.raises(OSError, match="did not finish"):
            start(data)
        verification = CliRunner().invoke(cli, ["verify", str(data)])
    assert verification.exit_code == 1
    assert "did not finish" in verification.output and "DAMAGED" not in verification.output
    assert_state_is_kept(data)


def test_interrupted_check_does_not_make_a_save_corrupt(save, tmp_path, monkeypatch):
    before_the_probe_reads(monkeypatch, kill_with(signal.SIGKILL))
    restore = ["cluster", "restore", str(save), "--data", str(tmp_path / "new"), "--as", "new"]
    for command in (restore, ["verify", str(save)]):
        result = CliRunner().invoke(cli, command)
        assert result.exit_code == 1
        assert "did not finish" in result.output
        assert "is corrupt" not in result.output and "DAMAGED" not in result.output


@pytest.mark.parametrize(
    ("action", "reason"),
    [
        (spin, "CPU time"),
        (kill_with(signal.SIGSEGV), "SIGSEGV"),
        (kill_with(signal.SIGBUS), "SIGBUS"),
        (fail_with(errno.EIO), "Input/output error"),
    ],
)
def test_check_that_fails_on_the_data_sets_the_state_aside(data, monkeypatch, action, reason):
    monkeypatch.setattr(probe, "CPU_BASE_S", 0.3)
    before_the_probe_reads(monkeypatch, action)
    damage, spaces = start(data)
    assert reason in damage and not spaces
    assert (data / "damaged/checkpoint/data.mdb").exists()


def test_header_that_declares_a_huge_file_is_corrupt(data):
    with open(data / "checkpoint/data.mdb", "r+b") as file:
        page_bytes, _ = META_PAGE.unpack(file.read(META_PAGE.size))
        for offset in (0, page_bytes):
            os.pwrite(file.fileno(), b"\x40", offset + META_PAGE.size - 3)
    with pytest.raises(Corrupt, match="Cannot allocate memory"):
        probe.probe_checkpoint(str(data / "checkpoint"))


def test_checkpoint_that_cannot_be_mapped_is_not_corrupt(data):
    with pytest.raises(OSError, match="Cannot allocate memory"):
        CheckpointStore(str(data / "checkpoint"), TABLES, map_bytes=1 << 60)


def start_with_free_descriptors(data, count):
    """Starts in a child process, which can open only `count` more files. Returns whether the start succeeded."""
    if (pid := os.fork()) == 0:
        status = 2
        try:
            resource.setrlimit(resource.RLIMIT_NOFILE, (256, 256))
            descriptors = []
            with suppress(OSError):
                while True:
                    descriptors.append(os.dup(0))
            for descriptor in descriptors[:count]:
                os.close(descriptor)
            start(data)
            status = 0
        except OSError, FailStop, HeapFull:
            status = 1
        finally:
            os._exit(status)
    status = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    assert status in (0, 1)
    return status == 0


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_lack_of_descriptors_changes_nothing(data):
    assert_state_is_kept(data)
    failed_count = 0
    while not start_with_free_descriptors(data, failed_count):
        failed_count += 1
        assert failed_count < 50
    assert failed_count > 5
    assert_state_is_kept(data)


class Killed(BaseException):
    pass


class DiskThatIsKilled(RealDisk):
    def __init__(self, renames_left):
        self.renames_left = renames_left

    def rename(self, source, target):
        if not self.renames_left:
            raise Killed
        self.renames_left -= 1
        super().rename(source, target)


def state_files(directory):
    return {
        path.relative_to(directory): path.stat().st_ino
        for name in lost_state.STATE_DIRECTORIES
        for path in directory.glob(f"{name}/*")
        if path.name != "lock.mdb"
    }


def test_kill_while_the_state_is_set_aside_loses_no_file(data, tmp_path):
    assert len(state_files(data)) >= 3
    for rename_count in range(len(state_files(data)) + 1):
        copy = Path(shutil.copytree(data, tmp_path / str(rename_count)))
        original_files = state_files(copy)
        lost_state.mark_invalid(RealDisk(), str(copy), "a reason")
        with suppress(Killed):
            start(copy, disk=DiskThatIsKilled(rename_count))
        for _ in range(2):
            assert start(copy) == ("a reason", set())
            assert state_files(copy / "damaged") == original_files


def test_files_of_an_interrupted_cleanup_are_removed_once_the_state_is_valid(data):
    shutil.copytree(data / "checkpoint", data / "damaged/checkpoint")
    for is_invalid in (True, False):
        lost_state.StateReplacer(
            replica=Mock(state_invalid=is_invalid),
            metrics=Mock(),
            disk=RealDisk(),
            folder=str(data),
            submit=lambda job: job(),
            at_start=None,
        )
        assert (data / "damaged/checkpoint/data.mdb").exists() == is_invalid


@pytest.mark.parametrize("stage", ["marked", "set aside", "marker deleted"])
def test_directory_without_a_valid_state_is_reported(data, stage):
    assert CliRunner().invoke(cli, ["verify", str(data)]).exit_code == 0
    lost_state.mark_invalid(RealDisk(), str(data), "a reason")
    if stage != "marked":
        start(data)
    if stage == "marker deleted":
        (data / "void").unlink()

    result = CliRunner().invoke(cli, ["verify", str(data)])
    assert result.exit_code == 1
    assert ("no checkpoint" if stage == "marker deleted" else "a reason") in result.stdout
    assert "only copy" in " ".join(result.stderr.split())
    with pytest.raises(FolderDamaged, match="only copy") as refusal:
        start(data, peers=())
    assert "empty" not in str(refusal.value).replace(str(data), "")


def replace_identity(data):
    identity.install(RealDisk(), str(data), identity.Identity("games", "n2", "ab" * identity.INCARNATION_BYTES))


@pytest.mark.parametrize(
    ("damage", "reported_path"),
    [
        pytest.param(lambda data: shutil.rmtree(data / "journal"), "journal", id="no journal"),
        pytest.param(lambda data: [*map(Path.unlink, (data / "journal").iterdir())], "journal", id="empty journal"),
        pytest.param(lambda data: (data / "identity").unlink(), "identity", id="no identity"),
        pytest.param(lambda data: (data / "identity").write_bytes(b""), "identity", id="corrupt identity"),
        pytest.param(replace_identity, "journal", id="identity of another directory"),
    ],
)
def test_verify_reports_what_prevents_a_start(data, damage, reported_path):
    damage(data)
    result = CliRunner().invoke(cli, ["verify", str(data)])
    assert result.exit_code == 1
    assert f"DAMAGED {data / reported_path}" in result.stdout
    with pytest.raises(FolderDamaged):
        start(data)


def test_verify_accepts_an_interrupted_first_start(data):
    (data / "identity").rename(data / "identity.new")
    assert CliRunner().invoke(cli, ["verify", str(data)]).exit_code == 0
    assert_state_is_kept(data)


def test_verify_warns_that_a_halted_node_does_not_start(data):
    (data / "halted").write_text("a sync has failed")
    result = CliRunner().invoke(cli, ["verify", str(data)])
    assert result.exit_code == 0
    assert "a sync has failed" in " ".join(result.stderr.split())


def test_verify_reports_a_truncated_checkpoint_instead_of_crashing(data):
    os.truncate(data / "checkpoint/data.mdb", 3 * 4096)
    result = CliRunner().invoke(cli, ["verify", str(data)])
    assert result.exit_code == 1
    assert f"DAMAGED {data}/checkpoint/data.mdb" in result.stdout

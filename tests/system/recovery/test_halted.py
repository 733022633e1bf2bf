"""A node halts after a disk failure or a bug in apply, and stays halted until an operator intervenes."""

import re
import sys
from contextlib import suppress
from functools import partial
from pathlib import Path

import pytest

import lastgood
from lastgood_server.tools.local import LocalClusterError
from lastgood_server.tools.probe import fetch, wait_until
from tests.waiting import until

pytestmark = pytest.mark.cluster
NODE = """
import errno, os, sys
from lastgood_server.wal import kernel_sync
kernel_sync.try_create_kernel_sync = lambda: None  # or syncs would go past the function below
from lastgood_server.cluster.node_main import main
sync = os.fdatasync
def fdatasync(fd):
    if os.path.exists(sys.argv[1]):
        raise OSError(errno.EIO, os.strerror(errno.EIO))
    sync(fd)
os.fdatasync = fdatasync
sys.exit(main(sys.argv[2:]))
"""

SHORT_OF_DESCRIPTORS = """
import errno, os, sys
from lastgood_server.cluster.node_main import main
from lastgood_server.node.checkpoint.store import CheckpointStore
def preallocate(self, nbytes, original=CheckpointStore._preallocate):
    if os.path.exists(sys.argv[1]):
        raise OSError(errno.ENFILE, os.strerror(errno.ENFILE))
    original(self, nbytes)
CheckpointStore._preallocate = preallocate
sys.exit(main(sys.argv[2:]))
"""

FAULTY = """
import sys
from lastgood_server.cluster.node_main import main
from lastgood_server.node.writes.catalogue import Catalogue
delete = Catalogue.delete_space
def delete_space(self, op, position):
    for step in delete(self, op, position):
        if step is not None and op.space == "poison":
            raise KeyError(op.space)
        yield step
Catalogue.delete_space = delete_space
sys.exit(main(sys.argv[1:]))
"""


def test_request_that_halts_every_node_can_be_skipped(started) -> None:
    """Otherwise, the nodes would halt in the middle of the same entry at every start."""
    cluster = started(nodes=3, command=(sys.executable, "-P", "-c", FAULTY))
    reasons = [Path(node.data, "halted") for node in cluster.nodes]

    def halted(least: int) -> bool:
        return sum(path.exists() and bool(path.read_text()) for path in reasons) >= least

    def start_again(name_of) -> None:
        for node, path in zip(cluster.nodes, reasons, strict=True):
            if path.exists() and (reason := path.read_text()):
                cluster.kill(node.id)  # it may not have ended yet
                (entry,) = re.findall(r"entry (\d+) can't be applied: KeyError: 'poison'", reason)
                assert not path.with_name(name_of(entry)).exists(), "it has halted at an entry that it was to skip"
                path.rename(path.with_name(name_of(entry)))
        cluster.start()

    def has_applied_all(url: str) -> bool:
        response = fetch(url, "/v1/spaces/room/data", timeout_s=2)
        return response is not None and response.status == 200

    with lastgood.sync.connect(cluster.endpoints) as store:
        for name in ("poison", "room"):
            store.space(name, create=True).write(0, b"before")
    with lastgood.sync.connect(cluster.endpoints, timing=lastgood.Timing(timeout_s=5)) as store:
        poison = store.space("poison")
        with pytest.raises(lastgood.LastgoodError):
            poison.delete()
    assert wait_until(partial(halted, 2), timeout_s=30)
    start_again(lambda entry: "looked at")
    assert wait_until(partial(halted, 2), timeout_s=30)
    # A node may learn of an entry only when the others are back, and each retry of the client is an entry of its own.
    while halted(1):
        start_again(lambda entry: f"skip-{entry}")
        assert wait_until(lambda: halted(1) or all(map(has_applied_all, cluster.endpoints)), timeout_s=60)
    with lastgood.sync.connect(cluster.endpoints) as store:
        for name in ("poison", "room"):
            room = store.space(name)
            assert room.read(0, 6) == b"before"
            room.write(0, b"after!")


@pytest.mark.slow
def test_halted_node_reports_its_reason_until_the_marker_is_removed(started, tmp_path: Path) -> None:
    broken = tmp_path / "broken"
    cluster = started(command=(sys.executable, "-c", NODE, str(broken)))
    why = "status 70: .*the journal cannot be made durable"
    hasty = lastgood.Timing(timeout_s=5)  # the outcome of the last write stays open
    with lastgood.sync.connect(cluster.endpoints, timing=hasty) as store:
        room = store.space("room", create=True)
        room.write(0, b"before")
        broken.touch()
        with pytest.raises(lastgood.LastgoodError):
            room.write(0, b"after!")
    with pytest.raises(LocalClusterError, match=why):
        cluster.wait_ready()
    broken.unlink()
    mark = Path(cluster.node("n1").data, "halted")
    for _ in range(2):  # as a supervisor does
        cluster.start()
        with pytest.raises(LocalClusterError, match=f"{why}.* delete {mark}"):
            cluster.wait_ready()
    mark.unlink()
    cluster.start()
    cluster.wait_ready()
    with lastgood.sync.connect(cluster.endpoints) as store:
        assert store.space("room").read(0, 6) in (b"before", b"after!")


def test_node_that_ran_out_of_descriptors_starts_again(started, tmp_path: Path) -> None:
    shortage = tmp_path / "shortage"
    command = (sys.executable, "-P", "-c", SHORT_OF_DESCRIPTORS, str(shortage))
    cluster = started(command=command, settings={"checkpoint_interval_ms": 100})
    with lastgood.sync.connect(cluster.endpoints) as store:
        store.put("room", {"gold": 1})
    shortage.touch()
    hasty = lastgood.Timing(timeout_s=5)  # The node may stop before it responds.
    with lastgood.sync.connect(cluster.endpoints, timing=hasty) as store, suppress(lastgood.LastgoodError):
        store.put("other", {})
    until(lambda: not cluster.running())
    with pytest.raises(LocalClusterError, match=r"status 1: .*Too many open files"):
        cluster.wait_ready()
    shortage.unlink()
    cluster.start()
    cluster.wait_ready()
    with lastgood.sync.connect(cluster.endpoints) as store:
        assert store.get("room") == {"gold": 1}

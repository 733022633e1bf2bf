"""A real node whose disk fails halts, and stays halted until somebody has looked."""

from __future__ import annotations

import sys
from contextlib import suppress
from functools import partial
from pathlib import Path

import pytest

import lastgood
from lastgood_server.tools.local import LocalClusterError
from lastgood_server.tools.probe import wait_until

pytestmark = pytest.mark.cluster
NODE = """
import errno, os, sys
from lastgood_server.wal import kernel_sync
kernel_sync.kernel_sync = lambda: None  # or syncs would go past the function below
from lastgood_server.cluster.node_main import main
sync = os.fdatasync
def fdatasync(fd):
    if os.path.exists(sys.argv[1]):
        raise OSError(errno.EIO, os.strerror(errno.EIO))
    sync(fd)
os.fdatasync = fdatasync
sys.exit(main(sys.argv[2:]))
"""

FAULTY = """
import sys
from lastgood_server.cluster.node_main import main
from lastgood_server.node.catalogue import Catalogue
delete = Catalogue.delete_space
def delete_space(self, op, position):
    for step in delete(self, op, position):
        if step is not None and op.space == "poison":
            raise KeyError(op.space)
        yield step
Catalogue.delete_space = delete_space
sys.exit(main(sys.argv[1:]))
"""


@pytest.mark.full
def test_a_request_that_halts_every_node_can_be_left_out(started) -> None:
    """At each start they would halt again, half way through it."""
    cluster = started(command=(sys.executable, "-c", FAULTY))
    reasons = [Path(node.data, "halted") for node in cluster.nodes]

    def halted(least: int) -> bool:
        return sum(path.exists() and bool(path.read_text()) for path in reasons) >= least

    with lastgood.sync.connect(cluster.endpoints, timing=lastgood.Timing(timeout_s=2)) as store:
        rooms = [store.space(name, create=True) for name in ("poison", "room")]
        for room in rooms:
            room.write(0, b"before")
        with pytest.raises(lastgood.LastgoodError):
            rooms[0].delete()
    # The third node may never hear of what was the end of two, and halt only when these are back.
    for name, least in (("looked at", 2), ("skip-it", 2), ("skip-it", 1), ("skip-it", 1)):
        assert wait_until(partial(halted, least), timeout_s=30) or name == "skip-it"
        for path in filter(Path.exists, reasons):
            assert "can't be applied: KeyError: 'poison'" in path.read_text()
            path.rename(path.with_name(name))
        cluster.start()
        if name == "skip-it":
            with suppress(LocalClusterError):
                cluster.wait_ready()
                break
    with lastgood.sync.connect(cluster.endpoints) as store:
        for name in ("poison", "room"):
            room = store.space(name)
            assert room.read(0, 6) == b"before"
            room.write(0, b"after!")


@pytest.mark.full
def test_a_halted_node_says_why_at_every_start_until_it_is_allowed(started, tmp_path: Path) -> None:
    broken = tmp_path / "broken"
    cluster = started(nodes=1, command=(sys.executable, "-c", NODE, str(broken)))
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

"""Nodes and arenas run on Python builds that lack Linux-specific names, and `lastgood up` reports Raft link errors."""

import json
import os
import signal
import subprocess
import sys

import pytest

import lastgood.sync
from lastgood_server.tools.local import LocalCluster
from tests.portable import FUNCTIONS_OF_LINUX

pytestmark = pytest.mark.cluster

LACKS = f"""
import fcntl, mmap, os, socket
for module, lacks in (
    (socket, ("TCP_CONG", "TCP_INFO", "TCP_KEEP", "TCP_NOTSENT", "TCP_USER", "MSG_CMSG", "SO_PEERCRED", "SOCK_NONB")),
    (os, ("EFD_", "MFD_", *{FUNCTIONS_OF_LINUX})),
    (mmap, ("MADV_", "MAP_NORESERVE")),
    (fcntl, ("F_ADD_SEALS", "F_SEAL_", "F_SETLEASE")),
):
    for name in [name for name in vars(module) if name.startswith(lacks)]:
        delattr(module, name)
"""
SHARES_AN_ARENA = """
import os, sys
from lastgood.arena import Arena, attach
assert not hasattr(os, "memfd_create")
with Arena(None, 1 << 20) as arena:
    arena.serve(sys.argv[1])
    arena.memory[:4] = b"gold"
    arena.snapshot()
    print(attach(sys.argv[1]).snapshot().array(0, "u1", 4).tobytes().decode())
"""


@pytest.mark.slow
def test_nodes_serve_without_linux_specific_names(started, python_with):
    cluster = started(nodes=3, env=python_with(LACKS))
    with lastgood.sync.connect(cluster.endpoints) as store:
        store.space("room", create=True).write(0, b"gold")
        assert store.space("room").read() == b"gold"
    for node_id in cluster.ids:
        assert '"level":"error"' not in (cluster.folder / node_id / "node.log").read_text()


def test_arena_is_shared_without_linux_specific_names(python_with, tmp_path):
    environ = os.environ | python_with(LACKS)
    command = [sys.executable, "-c", SHARES_AN_ARENA, "arena.sock"]
    done = subprocess.run(command, env=environ, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert done.stdout == "gold\n", done.stderr


@pytest.mark.slow
@pytest.mark.parametrize("name", ["TCP_NOTSENT_LOWAT", "TCP_USER_TIMEOUT"], ids=["before the hello", "at the hello"])
def test_up_reports_an_unexpected_raft_link_error(name, python_with, tmp_path):
    planted = f"import lastgood_server.cluster.api.connections\nfrom lastgood.process import linux\ndel linux.{name}"
    environ = os.environ | python_with(planted) | {"XDG_STATE_HOME": str(tmp_path / "state")}
    cluster = LocalCluster.create(tmp_path / "cluster", nodes=2)
    command = [sys.executable, "-c", "import lastgood_server; lastgood_server.main()", "up", "--data", cluster.folder]
    try:
        with subprocess.Popen(command, env=environ, stderr=subprocess.PIPE, text=True) as up:
            said = up.stderr.readline()
            up.send_signal(signal.SIGINT)
    finally:
        cluster.stop()
    assert f"can't be set up: AttributeError: module 'lastgood.process.linux' has no attribute '{name}'" in said
    lines = (cluster.folder / said.split()[1].rstrip(":") / "node.log").read_text().splitlines()
    (logged,) = [json.loads(line) for line in lines if '"raft.link_failed"' in line]
    assert f"linux.{name}" in logged["error"]["trace"]

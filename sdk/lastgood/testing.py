"""Fixtures for pytest: a real three-node cluster for your tests, and a fresh space for each of them.

    def test_my_room(lastgood_space):
        lastgood_space.write(0, b"good")
        before = lastgood_space.snapshot("good")
        ...

    async def test_my_service(lastgood_cluster):
        async with lastgood.connect(lastgood_cluster.endpoints) as store: ...

pytest discovers the fixtures automatically when the library is installed. The server is the command in
`LASTGOOD_SERVER`, or the `lastgood` executable next to the Python interpreter or on the PATH. If none is found, tests
that need a cluster fail with an explanation. Each pytest-xdist worker has its own cluster.
"""

import itertools
import json
import os
import random
import re
import shlex
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Final

import pytest

import lastgood

__all__ = ["TestCluster", "find_server", "lastgood_cluster", "lastgood_space", "lastgood_store"]

NODES: Final = 3  # the number of nodes
PORTS = range(12_000, 24_000)  # below the ephemeral ports, which the kernel assigns to outgoing connections
TRIES_MAX: Final = 5  # attempts to start the cluster, each with different ports
START_S: Final = 120.0  # the timeout for `lastgood up`
STOP_S: Final = 60.0  # the timeout for `lastgood down`
SERVER_ENV: Final = "LASTGOOD_SERVER"
# The message with which a test fails if no server is installed.
MISSING: Final = f"no lastgood server: pip install 'lastgood[server]', or set {SERVER_ENV} to the command that runs it"


class TestCluster:
    """A real local cluster. `endpoints` are URLs for `lastgood.connect`; `folder` has the logs and data of the nodes.

    >>> async with lastgood.connect(lastgood_cluster.endpoints) as store:
    ...     len((await store.cluster()).nodes), [node["id"] for node in lastgood_cluster.nodes]
    (3, ['n1', 'n2', 'n3'])
    >>> (lastgood_cluster.folder / "n3" / "node.log").exists()
    True
    """

    __test__ = False

    def __init__(self, command: Sequence[str], folder: Path) -> None:
        self.folder = folder
        self.endpoints: list[str] = []
        self._command = list(command)
        # Prevents `lastgood up` from recording this as the user's most recently started cluster.
        self._environ = {**os.environ, "XDG_STATE_HOME": str(folder / "state")}
        self._port_options: list[str] = []

    def start(self) -> None:
        """Starts any nodes that are not running, and waits until the cluster is ready. Raises RuntimeError on
        failure.
        """
        for attempt in range(TRIES_MAX):
            port_options = self._port_options or _free_port_options()
            process = self._run("up", "--nodes", str(NODES), "--detach", "--json", *port_options, timeout_s=START_S)
            if process.returncode == 0:
                self._port_options = port_options
                self.endpoints = list(json.loads(process.stdout)["ready"])
                return
            # Another program may have taken a port since it was checked. A restart must keep its ports, however.
            may_try_other_ports = not self._port_options and not _are_free(port_options)
            if not may_try_other_ports or attempt + 1 == TRIES_MAX:
                break
        raise RuntimeError(f"{shlex.join(self._command)} up failed ({process.returncode}): {process.stderr.strip()}")

    def stop(self) -> None:
        """Stops all nodes. Their data is kept until pytest removes the directory."""
        self._run("down", timeout_s=STOP_S)

    def kill(self, node_id: str) -> None:
        """Kills node `n1`, `n2` or `n3` with SIGKILL. `start` restarts it. Raises KeyError for an unknown ID."""
        pids = {node["id"]: node["pid"] for node in self.nodes}
        os.kill(int(pids[node_id]), signal.SIGKILL)

    @property
    def nodes(self) -> list[dict[str, Any]]:
        """The nodes listed in `cluster.json`, each with the keys `id`, `pid`, `http`, `raft`, `bulk` and `data`."""
        nodes: list[dict[str, Any]] = json.loads((self.folder / "cluster.json").read_text())["nodes"]
        return nodes

    def _run(self, *arguments: str, timeout_s: float) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            [*self._command, arguments[0], "--data", str(self.folder), *arguments[1:]],
            env=self._environ,
            capture_output=True,
            text=True,
            timeout=timeout_s,
            check=False,
        )


def find_server(environ: Mapping[str, str]) -> list[str] | None:
    """Returns the command that runs the server, or None if no server is installed.

    >>> lastgood.testing.find_server({"LASTGOOD_SERVER": "sudo /opt/bin/lastgood"})
    ['sudo', '/opt/bin/lastgood']
    """
    command = environ.get(SERVER_ENV)
    if command:
        return shlex.split(command)
    python_directory = str(Path(sys.executable).parent)
    directories = environ.get("PATH", os.defpath).split(os.pathsep)
    if find_spec("pysyncobj") is None:  # only the client library is installed: its `lastgood` just says what to install
        directories = [directory for directory in directories if directory != python_directory]
    else:
        directories.insert(0, python_directory)
    executable = shutil.which("lastgood", path=os.pathsep.join(directories))
    return [executable] if executable else None


def _free_port_options() -> list[str]:
    """Returns the port options for `lastgood up`. Each begins a range of currently free ports, one for each node."""
    flags = ("--http-port", "--raft-port", "--bulk-port")
    rng = random.SystemRandom()
    while True:
        first_port = rng.randrange(PORTS.start, PORTS.stop - len(flags) * NODES)
        options = []
        for index, flag in enumerate(flags):
            options += [flag, str(first_port + index * NODES)]
        if _are_free(options):
            return options


def _are_free(port_options: list[str]) -> bool:
    return all(_is_free(int(first_port) + offset) for first_port in port_options[1::2] for offset in range(NODES))


def _is_free(port: int) -> bool:
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind(("127.0.0.1", port))
        except OSError:
            return False
    return True


@pytest.fixture(scope="session")
def lastgood_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[TestCluster]:
    """Starts a real three-node cluster on free ports, for the whole session; see `TestCluster`."""
    command = find_server(os.environ)
    if command is None:
        pytest.fail(MISSING, pytrace=False)
    cluster = TestCluster(command, tmp_path_factory.mktemp("lastgood"))
    try:
        cluster.start()
        yield cluster
    finally:
        cluster.stop()


@pytest.fixture(scope="session")
def lastgood_store(lastgood_cluster: TestCluster) -> Iterator[lastgood.sync.Store]:
    """Opens a blocking client of that cluster."""
    with lastgood.sync.connect(lastgood_cluster.endpoints) as store:
        yield store


_space_numbers = itertools.count(1)


@pytest.fixture
def lastgood_space(
    lastgood_store: lastgood.sync.Store, request: pytest.FixtureRequest
) -> Iterator[lastgood.sync.Space]:
    """Creates an empty space, deleted after the test. Other clients can open it by its `name`."""
    name = re.sub(r"[^A-Za-z0-9._-]", "-", request.node.name)[:100]
    space = lastgood_store.space(f"test-{next(_space_numbers)}-{name}", create=True)
    yield space
    try:
        space.resync()
        space.delete()
    except lastgood.LastgoodError:
        return  # it is deleted with the cluster

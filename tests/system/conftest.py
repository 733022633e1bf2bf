"""Clusters for one file or one test, clients for them, and a sample space.

A cluster has one node, unless the test asks for more because it is about replication. Clusters with several nodes have
long election timeouts, unless the test is marked `elections`.
"""

import itertools
from contextlib import ExitStack

import pytest
from click.testing import CliRunner

from lastgood_server.tools.cli.main import cli
from lastgood_server.tools.local import NODE_COMMAND, LocalCluster
from tests.system import forks
from tests.system.contract_client import Client
from tests.system.users import User
from tests.waiting import PATIENT, PATIENT_QUEUE

SETTINGS = {
    "events_kept": 64,
    "undo_records_max": 12,
    "request_timeout_ms": 30_000,  # Other tests can block fsync for several seconds.
    "journal_bytes_max": 4 * 1024 * 1024,
}
NAMES = (f"room-{number}" for number in itertools.count(1))


@pytest.fixture(scope="session", autouse=True)
def nodes_start_as_forks():
    before, LocalCluster.start_process = LocalCluster.start_process, staticmethod(forks.start)
    yield
    LocalCluster.start_process = before
    forks.end()


def create_cluster(request, folder, *, nodes=1, settings=None, **options):
    # A single node cannot be deposed, so long timeouts would only delay its start.
    timeouts = PATIENT_QUEUE if nodes == 1 or request.node.get_closest_marker("elections") else PATIENT
    return LocalCluster.create(folder, nodes=nodes, settings=timeouts | (settings or {}), **options)


@pytest.fixture(scope="module")
def contract_cluster(request, tmp_path_factory):
    """A cluster with small limits for the tests of one file, which may define NODES."""
    nodes = getattr(request.module, "NODES", 1)
    with create_cluster(request, tmp_path_factory.mktemp("contract"), nodes=nodes, settings=SETTINGS).up() as cluster:
        yield cluster


@pytest.fixture(scope="module")
def running(request, tmp_path_factory):
    """A cluster for the tests of one file, which may define NODES, NODE_SETTINGS and NODE_COMMAND."""
    nodes, settings = getattr(request.module, "NODES", 1), getattr(request.module, "NODE_SETTINGS", None)
    directory, command = tmp_path_factory.mktemp("running"), getattr(request.module, "NODE_COMMAND", NODE_COMMAND)
    with create_cluster(request, directory, nodes=nodes, settings=settings, command=command).up() as cluster:
        yield cluster


@pytest.fixture(scope="module")
def fleet_urls(tmp_path_factory):
    """The endpoints of a fleet of two clusters, for the tests of one file."""
    root = tmp_path_factory.mktemp("fleet")
    with ExitStack() as stack:
        urls = {name: stack.enter_context(LocalCluster.create(root / name, nodes=1).up()).endpoints for name in "ab"}
        words = ["fleet", "create", *(f"{name}={urls[name][0]}" for name in urls), "--endpoints", urls["a"][0]]
        assert CliRunner().invoke(cli, words).exit_code == 0
        yield urls["a"]


@pytest.fixture
def whole(running):
    """The cluster of the file, with all nodes back that an earlier test has paused or killed."""
    for node_id in running.ids:
        running.resume(node_id)
    running.start()
    running.wait_ready()
    return running


@pytest.fixture
def started(request, tmp_path):
    """`started(**options)` returns a ready cluster that ends with the test. Options: see `LocalCluster.create`."""
    with ExitStack() as clusters:
        folders = (tmp_path / f"cluster-{number}" for number in itertools.count(1))
        yield lambda **options: clusters.enter_context(create_cluster(request, next(folders), **options).up())


@pytest.fixture
def python_with(tmp_path):
    """`python_with(source)` returns an environment in which each start of Python runs `source`."""

    def environment(source):
        (tmp_path / "site").mkdir()
        (tmp_path / "site" / "sitecustomize.py").write_text(source)
        return {"PYTHONPATH": str(tmp_path / "site")}

    return environment


@pytest.fixture
def user(contract_cluster, tmp_path):
    return User(contract_cluster, tmp_path)


@pytest.fixture(scope="module")
def api(contract_cluster):
    return Client({node.id: node.http for node in contract_cluster.nodes})


@pytest.fixture
def room(api):
    """A space with three writes, snapshot 1 `@v1`, one more write, snapshot 2 `@v2`. LVC 4, size 9000."""
    name = next(NAMES)
    api.good("PUT", f"/v1/spaces/{name}", {"policy": {"dirty_ratio": 1}})
    for at in (0, 4096, 8990):
        api.good("PUT", f"/v1/spaces/{name}/data?offset={at}", b"0123456789")
    api.good("POST", f"/v1/spaces/{name}/snapshots", {"label": "v1"})
    api.good("PUT", f"/v1/spaces/{name}/data?offset=4096", b"changed")
    api.good("POST", f"/v1/spaces/{name}/snapshots", {"label": "v2"})
    return name

"""A node in a real control group refuses what exceeds its memory limit, and the kernel never has to kill a process."""

import shlex
import time
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from lastgood import sync
from lastgood_server.cluster.answer import rfc3339
from lastgood_server.cluster.telemetry.memory_usage import ControlGroup, control_groups
from lastgood_server.tools.local import NODE_COMMAND, LocalCluster
from tests.system.contract_client import get
from tests.system.users import User
from tests.waiting import PATIENT_QUEUE, until

pytestmark = pytest.mark.slow

LIMIT_MIB = 256
HUGE_TILE_COUNT = 3_000_000  # 3 MB that take more than 200 MiB when they are decoded
LARGE_TILE_COUNT = 280_000  # one diff or search of such a state fits into the budget, but two do not


@pytest.fixture(scope="module")
def group() -> Iterator[ControlGroup]:
    parent = next((group for group in control_groups() if (group.directory / "memory.limit_in_bytes").exists()), None)
    if parent is None:
        pytest.skip("the memory controller of cgroup v1 is missing")
    directory = parent.directory / f"lastgood-{uuid.uuid4().hex}"
    try:
        directory.mkdir()
    except OSError as error:
        pytest.skip(f"the permission to create a control group is missing: {error}")
    try:
        (directory / "memory.limit_in_bytes").write_text(str(LIMIT_MIB << 20))
        (directory / "memory.swappiness").write_text("0")
        yield ControlGroup(directory, parent.interface)
    finally:
        until(lambda: not (directory / "cgroup.procs").read_text())
        directory.rmdir()


@pytest.fixture(scope="module")
def cluster(group: ControlGroup, tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    enter_group = f'echo $$ > {shlex.quote(str(group.directory))}/cgroup.procs && exec "$@"'
    command = ("sh", "-c", enter_group, "-", *NODE_COMMAND)
    directory = tmp_path_factory.mktemp("cluster")
    with LocalCluster.create(directory, nodes=1, settings=PATIENT_QUEUE, command=command).up() as cluster:
        yield cluster


@pytest.fixture(scope="module")
def since(cluster: LocalCluster) -> str:
    """Saves a good and then a bad state in each space, and returns the time between them."""
    with sync.connect(cluster.endpoints) as store:
        tile_counts = {"world-huge": HUGE_TILE_COUNT, "world-tiny": 1, "large": LARGE_TILE_COUNT}
        spaces = {store.space(name, create=True): count for name, count in tile_counts.items()}
        for space, count in spaces.items():
            space.save({"gold": 10, "tiles": [{}] * count})
            space.snapshot("good")
        time.sleep(0.01)
        since = rfc3339(time.time_ns() // 1_000_000)
        time.sleep(0.01)
        for space, count in spaces.items():
            space.save({"gold": -1, "tiles": [{}] * count})
    return since


@pytest.mark.parametrize(
    "command",
    [
        "diff world-huge good",
        "rollback --prefix world- --where 'tiles/*/gold < 0 or gold < 0'",
        "rollback --prefix world- --to good --only gold",
        "rollback --prefix world- --to good --only gold --dry-run",
        "repair fix --prefix world- --since {since} --steps --run cat",
        "bisect world-huge --good good --check false",
        "changed --prefix world- --since {since}",
        "list world-",
        "delete --prefix world- --where 'tiles/*/gold < 0 or gold < 0'",
    ],
)
def test_command_that_meets_the_limit_fails(
    command: str, since: str, cluster: LocalCluster, group: ControlGroup, tmp_path: Path
) -> None:
    with sync.connect(cluster.endpoints) as store:
        lvc_before = store.space("world-tiny").info().lvc
        result = User(cluster, tmp_path).invoke(*shlex.split(command.format(since=since)))
        assert result.exit_code == 1, result.output[:1000]
        assert f"memory limit of {LIMIT_MIB} MiB" in " ".join(result.output.split())
        assert store.space("world-tiny").info().lvc == lvc_before
    assert group.oom_kill_count() == 0


def test_concurrent_tasks_that_fit_one_at_a_time_all_succeed(
    since: str, cluster: LocalCluster, group: ControlGroup
) -> None:
    paths = [
        "spaces/large/state/diff?from=good",
        "spaces/large/state?path=/tiles",
        f"changes?prefix=large&since={since}",
        "states?prefix=large&path=/gold&where=tiles/*/gold<0",
        "spaces/world-tiny/state/diff?from=good",
    ]

    def get_when_admitted(path: str) -> tuple[int, bytes]:
        while (response := get(f"{cluster.endpoints[0]}/v1/{path}"))[0] == 429:
            time.sleep(1)
        return response

    with ThreadPoolExecutor(len(paths)) as threads:
        responses = list(threads.map(get_when_admitted, paths))
    assert [status for status, _ in responses] == [200] * len(paths), [body[:200] for _, body in responses]
    assert group.oom_kill_count() == 0


def test_states_that_the_node_itself_cannot_hold_are_refused(cluster: LocalCluster, group: ControlGroup) -> None:
    with sync.connect(cluster.endpoints) as store:
        space = store.space("bulky", create=True)
        for mib in range(120):
            space.write(mib << 20, b"x" * (1 << 20))
        space.snapshot("good")
    status, body = get(f"{cluster.endpoints[0]}/v1/spaces/bulky/state/diff?from=good")
    assert (status, b'"memory_limit"' in body) == (413, True)
    assert group.oom_kill_count() == 0


def test_repair_is_undone_within_the_limit(cluster: LocalCluster, group: ControlGroup) -> None:
    with sync.connect(cluster.endpoints) as store:
        room = store.space("room", create=True)
        room.put({"gold": 10})
        store.repair("reset", lambda case: {"gold": 0}, names=["room"], since="lvc:0")
        status, body = get(f"{cluster.endpoints[0]}/v1/repairs/reset/undo", {})
        assert (status, room.load()) == (200, {"gold": 10}), body
    assert group.oom_kill_count() == 0


def test_rollback_to_a_moment_needs_no_sandbox(since: str, cluster: LocalCluster, tmp_path: Path) -> None:
    User(cluster, tmp_path).run("rollback", "world-huge", "--to", "good")

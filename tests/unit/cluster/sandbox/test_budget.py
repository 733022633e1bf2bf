"""Real sandbox processes share the memory of a control group (v2), whose files the tests provide."""

import asyncio
import resource
from collections.abc import AsyncIterator, Callable
from pathlib import Path

import pytest

from lastgood_server.cluster.sandbox import budget as budget_module
from lastgood_server.cluster.sandbox.budget import SandboxBudget, Workload
from lastgood_server.cluster.sandbox.process import MEMORY_BYTES_MAX, Sandbox, SandboxTaskError, SandboxTimeout
from lastgood_server.cluster.telemetry.memory_usage import ControlGroup
from tests.unit.cluster.sandbox.allocating import Allocate

MIB = 1 << 20
ROOT = Path(__file__).resolve().parents[4]


class Container:
    """Has a limit of 512 MiB, of which the node and the headroom leave 200 MiB to the sandboxes."""

    def __init__(self, root: Path) -> None:
        self.node_bytes = 280 * MIB
        self.group = root / "sys/fs/cgroup/node"
        self.group.mkdir(parents=True)
        (self.group / "memory.max").write_text(f"{512 * MIB}\n")
        (root / "proc/self").mkdir(parents=True)
        (root / "proc/self/cgroup").write_text("0::/node\n")
        self.budget = SandboxBudget(str(root), wait_s_max=120)
        self.sandboxes: list[Sandbox] = []

    def sandbox(self, workload: Workload = Workload.BACKGROUND, seconds_max: float = 120) -> Sandbox:
        sandbox = Sandbox(seconds_max=seconds_max, module=Allocate.__module__, workload=workload, budget=self.budget)
        self.sandboxes.append(sandbox)
        return sandbox

    def used_bytes(self) -> int:
        return self.node_bytes + self.budget.used_bytes()


class HeldTask:
    """A task that keeps its memory until `finish` is called."""

    def __init__(self, sandbox: Sandbox, mib: int) -> None:
        self.has_allocated = asyncio.Event()
        self._may_finish = asyncio.Event()
        self.task = asyncio.create_task(sandbox.do(Allocate(mib, calls_node=True), self._handle_request))

    async def _handle_request(self) -> bytes:
        self.has_allocated.set()
        await self._may_finish.wait()
        return b""

    async def finish(self) -> bytes:
        self._may_finish.set()
        return await self.task


async def hold(sandbox: Sandbox, mib: int) -> HeldTask:
    held = HeldTask(sandbox, mib)
    await until(lambda: held.has_allocated.is_set() or held.task.done())
    assert not held.task.done(), held.task.result()
    return held


async def until(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(60):
        while not condition():
            await asyncio.sleep(0.01)


@pytest.fixture
async def container(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Container]:
    container = Container(tmp_path)
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    monkeypatch.setattr(budget_module, "LIMITS_CACHE_S", 0)
    monkeypatch.setattr(ControlGroup, "unreclaimable_bytes", lambda _: container.used_bytes())
    yield container
    for sandbox in container.sandboxes:
        sandbox.close()


async def test_task_beyond_the_budget_gets_a_final_error_and_a_log_line(container: Container, capsys) -> None:
    sandbox = container.sandbox()
    with pytest.raises(SandboxTaskError, match="memory limit of 512 MiB leaves 200 MiB free") as raised:
        await sandbox.do(Allocate(200))
    assert raised.value.code == "memory_limit"
    assert capsys.readouterr().err.count("sandbox.memory_limit") == 1
    assert await sandbox.do(Allocate(1)) == b"done"


async def test_task_may_use_the_whole_budget_including_that_of_idle_processes(container: Container) -> None:
    idle = container.sandbox(Workload.SHORT)
    await idle.do(Allocate(1))
    assert await container.sandbox().do(Allocate(175)) == b"done"
    assert idle._process is None


@pytest.mark.parametrize("failure", ["SystemError", "endless loop"])
async def test_failed_allocation_without_memory_error_gets_a_larger_grant(container: Container, failure: str) -> None:
    assert await container.sandbox(seconds_max=1).do(Allocate(130, failure=failure)) == b"done"


async def test_endless_task_within_its_grant_times_out(container: Container) -> None:
    with pytest.raises(SandboxTimeout):
        await container.sandbox(seconds_max=0.2).do(Allocate(1, never_ends=True))


async def test_grant_covers_the_nodes_copy_of_the_response(container: Container) -> None:
    with pytest.raises(SandboxTaskError, match="memory limit"):
        await container.sandbox().do(Allocate(120, returns_data=True))


async def test_removing_the_limit_restores_the_sandboxes_own(container: Container) -> None:
    sandbox = container.sandbox()
    await sandbox.do(Allocate(1))
    (container.group / "memory.max").write_text("max\n")
    process = sandbox._process
    assert await sandbox.do(Allocate(250)) == b"done"
    assert sandbox._process is process
    assert resource.prlimit(process.pid, resource.RLIMIT_AS) == (MEMORY_BYTES_MAX, MEMORY_BYTES_MAX)


async def test_concurrent_tasks_take_turns_within_the_budget(container: Container) -> None:
    used_bytes = []

    async def measure() -> bytes:
        used_bytes.append(container.budget.used_bytes())
        return b""

    tasks = [container.sandbox().do(Allocate(mib, calls_node=True), measure) for mib in (120, 120, 60, 5)]
    assert await asyncio.gather(*tasks) == [b"done"] * 4
    assert 120 * MIB < max(used_bytes) <= 200 * MIB


async def test_large_searches_do_not_block_short_tasks(container: Container) -> None:
    running_search = await hold(container.sandbox(), 130)
    waiting_search = HeldTask(container.sandbox(), 130)
    await until(lambda: container.budget._waiting)
    assert await container.sandbox(Workload.SHORT).do(Allocate(2)) == b"done"
    assert not waiting_search.has_allocated.is_set()
    assert await running_search.finish() == await waiting_search.finish() == b"done"


async def test_wait_for_the_budget_ends_with_a_retryable_error(container: Container) -> None:
    running = await hold(container.sandbox(), 130)
    container.budget.wait_s_max = 0.05
    with pytest.raises(SandboxTaskError) as raised:
        await container.sandbox().do(Allocate(130))
    assert raised.value.code == "rate_limited"
    assert await running.finish() == b"done"


async def test_cancelled_tasks_leave_no_grant_behind(container: Container) -> None:
    running = await hold(container.sandbox(), 130)
    waiting = HeldTask(container.sandbox(), 130)
    await until(lambda: container.budget._waiting)
    for held in (waiting, running):
        held.task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await held.finish()
    assert container.budget.available_bytes() == 200 * MIB


async def test_task_does_not_wait_for_its_own_caller(container: Container) -> None:
    container.budget.wait_s_max = 0
    caller = container.sandbox()

    async def run_nested_task() -> bytes:
        async with caller.lend_grant():
            return await container.sandbox(Workload.LONG).do(Allocate(140))

    assert await caller.do(Allocate(5, calls_node=True), run_nested_task) == b"done"


async def test_growing_node_takes_memory_from_idle_and_then_from_running_sandboxes(container: Container) -> None:
    idle = container.sandbox(Workload.SHORT)
    await idle.do(Allocate(1))
    busy = container.sandbox()
    running = await hold(busy, 40)
    container.node_bytes += 500 * MIB - container.used_bytes()
    await until(lambda: idle._process is None)
    assert busy._process.poll() is None
    container.node_bytes = 470 * MIB
    await until(lambda: busy._process.poll() is not None)
    with pytest.raises(SandboxTaskError) as raised:
        await running.finish()
    assert raised.value.code == "memory_limit"


@pytest.mark.parametrize(("is_oom_kill", "code"), [(True, "memory_limit"), (False, "installing")])
async def test_kill_by_the_kernel_is_told_from_other_kills(container: Container, is_oom_kill: bool, code: str) -> None:
    sandbox = container.sandbox()
    killed_pids = []

    async def kill() -> bytes:
        killed_pids.append(sandbox._process.pid)
        if is_oom_kill:
            (container.group / "memory.events").write_text(f"oom 9\noom_kill {len(killed_pids)}\n")
        sandbox._process.kill()
        return b""

    with pytest.raises(SandboxTaskError) as raised:
        await sandbox.do(Allocate(1, calls_node=True), kill)
    assert raised.value.code == code


async def test_node_refuses_to_load_what_cannot_fit(container: Container) -> None:
    idle = container.sandbox()
    await idle.do(Allocate(1))
    assert not container.budget.make_room(220 * MIB)
    assert container.budget.make_room(100 * MIB)
    assert idle._process is not None
    assert container.budget.make_room(215 * MIB)
    assert idle._process is None


@pytest.mark.parametrize(
    ("own_group", "files"),
    [
        (
            "0::/pod/node",
            {
                "pod/node/memory.max": 1024 * MIB,
                "pod/node/memory.stat": f"anon {50 * MIB}",
                "pod/memory.max": 512 * MIB,
                "pod/memory.stat": f"anon {250 * MIB}\nfile {200 * MIB}\nshmem {20 * MIB}\npagetables {10 * MIB}",
            },
        ),
        (
            "4:memory:/docker/1",
            {
                "memory/memory.limit_in_bytes": 512 * MIB,
                "memory/memory.stat": f"rss 0\ntotal_cache {200 * MIB}\ntotal_rss {260 * MIB}\ntotal_shmem {20 * MIB}",
            },
        ),
    ],
    ids=["v2", "v1"],
)
def test_budget_follows_the_tightest_group_and_ignores_the_page_cache(tmp_path: Path, own_group, files) -> None:
    assert budget_of(tmp_path, own_group, files).available_bytes() == 200 * MIB


def budget_of(root: Path, own_group: str, files: dict, *, swap_mib: int = 0, swappiness: int = 60) -> SandboxBudget:
    contents = {f"sys/fs/cgroup/{name}": text for name, text in files.items()} | {
        "proc/self/cgroup": own_group,
        "proc/meminfo": f"SwapTotal: 9999999 kB\nSwapFree: {swap_mib << 10} kB",
        "proc/sys/vm/swappiness": swappiness,
    }
    for name, text in contents.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(f"{text}\n")
    return SandboxBudget(str(root))


V1_UNLIMITED = 9223372036854771712
V1_STAT = f"total_rss {280 * MIB}\ntotal_swap {28 * MIB}\n"
V1_GROUP = {"memory/memory.limit_in_bytes": 512 * MIB, "memory/memory.stat": V1_STAT}
V2_GROUP = {"pod/memory.max": 512 * MIB, "pod/memory.stat": f"anon {280 * MIB}", "pod/memory.swap.current": 28 * MIB}


@pytest.mark.parametrize(
    ("files", "swappiness", "swap_mib"),
    [
        ({}, 60, 1_000),
        ({}, 0, 0),
        ({"pod/memory.swap.max": 128 * MIB}, 60, 100),
        ({"pod/memory.swap.max": 4_096 * MIB}, 60, 1_000),
        ({"pod/memory.swap.max": 10 * MIB}, 60, 0),
        ({"pod/memory.swap.max": "max", "pod/node/memory.swap.max": 0}, 60, 0),
    ],
)
def test_swap_counts_as_far_as_a_group_of_version_2_may_use_it(tmp_path: Path, files, swappiness, swap_mib) -> None:
    budget = budget_of(tmp_path, "0::/pod/node", V2_GROUP | files, swap_mib=1_000, swappiness=swappiness)
    assert budget.available_bytes() == (200 + swap_mib) * MIB


@pytest.mark.parametrize(
    ("files", "swappiness", "swap_mib"),
    [
        ({"memory/memory.memsw.limit_in_bytes": V1_UNLIMITED}, 60, 1_000),
        ({"memory/memory.swappiness": 0}, 60, 0),
        ({"memory/memory.swappiness": 10}, 0, 1_000),
        ({"memory/memory.memsw.limit_in_bytes": 640 * MIB}, 60, 100),
        ({"memory/memory.memsw.limit_in_bytes": 512 * MIB}, 60, 0),
        ({"memory/memory.stat": f"{V1_STAT}hierarchical_memsw_limit {640 * MIB}"}, 60, 100),
    ],
)
def test_swap_counts_as_far_as_a_group_of_version_1_may_use_it(tmp_path: Path, files, swappiness, swap_mib) -> None:
    budget = budget_of(tmp_path, "4:memory:/docker/1", V1_GROUP | files, swap_mib=1_000, swappiness=swappiness)
    assert budget.available_bytes() == (200 + swap_mib) * MIB


def test_limit_of_a_hidden_parent_applies(tmp_path: Path) -> None:
    files = {
        "memory/memory.limit_in_bytes": V1_UNLIMITED,
        "memory/memory.stat": f"{V1_STAT}hierarchical_memory_limit {512 * MIB}",
    }
    assert budget_of(tmp_path, "4:memory:/ecs/task/node", files).available_bytes() == 200 * MIB


def test_soft_limit_does_not_apply_while_the_group_may_swap(tmp_path: Path) -> None:
    files = {"memory.high": 512 * MIB, "memory.stat": f"anon {280 * MIB}"}
    assert budget_of(tmp_path, "0::/", files).available_bytes() == 200 * MIB
    assert budget_of(tmp_path, "0::/", files, swap_mib=1).available_bytes() is None


@pytest.mark.parametrize("hard_limit", [2_048 * MIB, "max"])
async def test_soft_limit_refuses_only_large_tasks(container: Container, hard_limit) -> None:
    (container.group / "memory.high").write_text(f"{512 * MIB}\n")
    (container.group / "memory.max").write_text(f"{hard_limit}\n")
    sandbox = container.sandbox(Workload.LONG)
    with pytest.raises(SandboxTaskError, match="memory limit of 512 MiB leaves 200 MiB free"):
        await sandbox.do(Allocate(200))

    container.node_bytes = 600 * MIB
    assert not container.budget.check_exhaustion()
    assert container.budget.make_room(MIB, is_small=True)

    async def load_a_large_state() -> bytes:
        assert not container.budget.make_room(MIB)
        container.budget.make_room(0)
        return b""

    assert await sandbox.do(Allocate(5, calls_node=True), load_a_large_state, is_small=True) == b"done"


async def test_large_task_that_cannot_fit_does_not_stop_the_process_of_small_ones(container: Container) -> None:
    (container.group / "memory.high").write_text(f"{256 * MIB}\n")
    await container.sandbox(Workload.SHORT).do(Allocate(1), is_small=True)
    with pytest.raises(SandboxTaskError, match="memory limit of 256 MiB"):
        await container.sandbox(Workload.LONG).do(Allocate(50))
    assert [account.workload for account in container.budget.accounts if account.is_idle and account.is_small] == [
        Workload.SHORT
    ]


async def test_lack_of_memory_for_any_sandbox_is_logged_once(container: Container, capsys) -> None:
    await container.sandbox(Workload.SHORT).do(Allocate(1))
    for node_mib, is_exhausted in ((450, False), (460, True), (470, True), (280, False)):
        container.node_bytes = node_mib * MIB
        assert container.budget.check_exhaustion() == is_exhausted
    assert capsys.readouterr().err.count("sandbox.no_memory") == 1

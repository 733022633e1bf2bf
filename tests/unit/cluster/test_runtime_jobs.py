"""The failure of a node's background job is fatal, but its completion or cancellation is not."""

import asyncio

from lastgood_server.cluster.runtime import NodeRuntime
from lastgood_server.wal.checks import FailStop


def runtime(fatal: list[BaseException]) -> NodeRuntime:
    made = NodeRuntime.__new__(NodeRuntime)
    made._loop, made._tasks, made._on_fatal = asyncio.get_running_loop(), [], fatal.append
    return made


async def test_failed_job_is_fatal():
    """Otherwise, a node whose checkpoint job had failed would continue without checkpoints."""
    fatal: list[BaseException] = []
    node, failure = runtime(fatal), FailStop("the undo log cannot grow")

    async def keep() -> None:
        await asyncio.sleep(0)
        raise failure

    node._run_job(keep())
    await asyncio.wait(node._tasks)
    await asyncio.sleep(0)
    assert fatal == [failure]


async def test_finished_or_cancelled_job_is_not_fatal():
    fatal: list[BaseException] = []
    node = runtime(fatal)

    async def done() -> None:
        return None

    node._run_job(done())
    node._run_job(asyncio.sleep(3600))
    await asyncio.sleep(0)
    node._tasks[1].cancel()
    await asyncio.wait(node._tasks)
    await asyncio.sleep(0)
    assert fatal == []

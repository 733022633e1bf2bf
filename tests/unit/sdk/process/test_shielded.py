"""Work that outlives its cancelled caller does not log an error that its owner handles."""

import asyncio

from lastgood.process.background import BackgroundTasks


async def test_failure_after_the_caller_was_cancelled_is_not_logged():
    reports, may_fail = [], asyncio.Event()
    asyncio.get_running_loop().set_exception_handler(lambda _, context: reports.append(context))

    async def fail():
        await may_fail.wait()
        raise TimeoutError

    background = BackgroundTasks()
    caller = asyncio.create_task(background.wait_for(fail()))
    await asyncio.sleep(0)
    caller.cancel()
    await asyncio.wait([caller])
    may_fail.set()
    await background.close(60)
    assert reports == []

"""The conditions under which the health checks of a release pass or fail."""

import asyncio
from collections.abc import AsyncIterator

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from lastgood.client.releases.checks import CheckFailed, HealthMonitor, metric_check, run_check, url_check

EMPTY = {"resultType": "vector", "result": []}
ANSWERS = {
    "good": {"resultType": "vector", "result": [{"metric": {}, "value": [1.5, "0.002"]}]},
    "scalar": {"resultType": "scalar", "result": [1.5, "1"]},
    "zero": {
        "resultType": "vector",
        "result": [{"metric": {}, "value": [1.5, "1"]}, {"metric": {}, "value": [1.5, "0"]}],
    },
    "empty": EMPTY,
    "odd": {"resultType": "vector", "result": [{"metric": {}}]},
}


@pytest.fixture
async def url() -> AsyncIterator[str]:
    async def query(request: web.Request) -> web.Response:
        return web.json_response({"status": "success", "data": ANSWERS[request.query["query"]]})

    async def health(request: web.Request) -> web.Response:
        return web.Response(status=int(request.match_info["status"]))

    app = web.Application()
    app.add_routes([web.get("/api/v1/query", query), web.get("/{status}", health)])
    async with TestServer(app) as server:
        yield str(server.make_url("/"))


async def test_url_check_fails_on_an_error_status_or_invalid_url(url: str) -> None:
    await url_check(f"{url}204")()
    with pytest.raises(CheckFailed, match="returned status 500"):
        await url_check(f"{url}500")()
    with pytest.raises(CheckFailed, match="no-url"):
        await url_check("no-url")()


@pytest.mark.parametrize(
    ("expression", "says"), [("zero", "is 0"), ("empty", "has no result"), ("odd", "did not return a query result")]
)
async def test_metric_check_requires_nonzero_results(url: str, expression: str, says: str) -> None:
    await metric_check(url, "good")()
    await metric_check(url, "scalar")()
    with pytest.raises(CheckFailed, match=says):
        await metric_check(url, expression)()


async def test_function_check_fails_on_false_but_not_on_none() -> None:
    async def no() -> bool:
        return False

    async def nothing() -> None:
        return None

    await run_check(nothing)
    with pytest.raises(CheckFailed):
        await run_check(no)


async def test_early_check_rejects_a_bad_version_but_allows_missing_metrics(url: str) -> None:
    with pytest.raises(CheckFailed, match="returned status 500"):
        await HealthMonitor(url_check(f"{url}500"), 0).wait_until_ready()
    with pytest.raises(CheckFailed, match="is 0"):
        await HealthMonitor(metric_check(url, "zero"), 0).wait_until_ready()
    await HealthMonitor(metric_check(url, "empty"), 0).wait_until_ready()  # it has no figures yet


async def test_only_brief_failures_are_tolerated() -> None:
    answers = iter([True, False, True, *[False] * 100])

    async def check() -> bool:
        return next(answers)

    health = HealthMonitor(check, 0.2)
    assert [await health.is_healthy() for _ in range(3)] == [True, False, True]
    with pytest.raises(CheckFailed):
        while not await health.is_healthy():
            await asyncio.sleep(health.retry_s)
    assert next(answers) is False, "it was asked several times, and not to the end"


async def test_instant_failures_count_towards_the_time_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    """As it seems to uvloop, whose clock counts milliseconds."""

    async def no() -> bool:
        return False

    health, loop = HealthMonitor(no, 5), asyncio.get_running_loop()
    with monkeypatch.context() as patched:
        patched.setattr(loop, "time", lambda: 100.0)
        assert not await health.is_healthy()
        patched.setattr(loop, "time", lambda: 106.0)
        with pytest.raises(CheckFailed):
            await health.is_healthy()


async def test_metric_check_reads_a_response_that_arrives_in_parts() -> None:
    async def query(request: web.Request) -> web.StreamResponse:
        response = web.StreamResponse()
        await response.prepare(request)
        await response.write(b'{"data": {"resultType": "scalar", ')
        await asyncio.sleep(0.1)
        await response.write(f'"result": [1.5, "{request.query["query"]}"]}}}}'.encode())
        return response

    app = web.Application()
    app.router.add_get("/api/v1/query", query)
    async with TestServer(app) as server:
        url = str(server.make_url("/"))
        await metric_check(url, "1")()
        with pytest.raises(CheckFailed, match="is 0"):
            await metric_check(url, "0")()

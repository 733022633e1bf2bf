"""Checks of a release: what counts as well, and what does not."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from lastgood.routes.checks import CheckFailed, Health, metric_check, passes, url_check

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


async def test_a_url_must_answer_well(url: str) -> None:
    await url_check(f"{url}204")()
    with pytest.raises(CheckFailed, match="returned status 500"):
        await url_check(f"{url}500")()
    with pytest.raises(CheckFailed, match="no-url"):
        await url_check("no-url")()


@pytest.mark.parametrize(
    ("expression", "says"), [("zero", "is 0"), ("empty", "has no result"), ("odd", "did not return a query result")]
)
async def test_a_metric_must_be_there_and_not_zero(url: str, expression: str, says: str) -> None:
    await metric_check(url, "good")()
    await metric_check(url, "scalar")()
    with pytest.raises(CheckFailed, match=says):
        await metric_check(url, expression)()


async def test_a_function_may_say_false() -> None:
    async def no() -> bool:
        return False

    async def nothing() -> None:
        return None

    await passes(nothing)
    with pytest.raises(CheckFailed):
        await passes(no)


async def test_a_version_that_is_bad_before_anybody_met_it_does_not_begin(url: str) -> None:
    with pytest.raises(CheckFailed, match="returned status 500"):
        await Health(url_check(f"{url}500"), 0).begins()
    with pytest.raises(CheckFailed, match="is 0"):
        await Health(metric_check(url, "zero"), 0).begins()
    await Health(metric_check(url, "empty"), 0).begins()  # it has no figures yet


async def test_a_short_failure_passes_and_a_long_one_does_not() -> None:
    answers = iter([True, False, True, *[False] * 100])

    async def check() -> bool:
        return next(answers)

    health = Health(check, 0.2)
    assert [await health.goes_on() for _ in range(3)] == [True, False, True]
    with pytest.raises(CheckFailed):
        while not await health.goes_on():
            await asyncio.sleep(health.pause_s)
    assert next(answers) is False, "it was asked several times, and not to the end"


async def test_a_check_that_fails_in_no_time_uses_up_its_patience(monkeypatch: pytest.MonkeyPatch) -> None:
    """As it seems to uvloop, whose clock counts milliseconds."""

    async def no() -> bool:
        return False

    health, loop = Health(no, 5), asyncio.get_running_loop()
    with monkeypatch.context() as patched:
        patched.setattr(loop, "time", lambda: 100.0)
        assert not await health.goes_on()
        patched.setattr(loop, "time", lambda: 106.0)
        with pytest.raises(CheckFailed):
            await health.goes_on()

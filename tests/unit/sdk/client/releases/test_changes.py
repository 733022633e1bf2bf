"""The keys that calls of `Routes` and steps of a release write. Real nodes: tests/system/rollbacks/test_releases.py."""

from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

from lastgood.client.releases.checks import HealthMonitor
from lastgood.client.releases.releases import _Rollout
from lastgood.client.releases.routes import Routes
from lastgood.routes import Router
from lastgood.routes.state import ReleaseState
from tests.unit.sdk.routes.keys import Keys


def routes_of(keys: Keys) -> Routes:
    store: Any = SimpleNamespace(kv=SimpleNamespace(txn=AsyncMock(side_effect=lambda steps, _: keys.do(steps))))
    routes: Any = Routes(store)
    routes.draft = AsyncMock(side_effect=lambda _: keys.draft())
    return routes


async def first_step(prefix: str | None, first: dict[str, list[str]] | None) -> Keys:
    """Returns the keys after the first step of a release of v2, at 0 %."""
    keys = Keys()
    keys.begin("v1")
    store: Any = SimpleNamespace(routes=routes_of(keys))
    window: Any = SimpleNamespace(extend=AsyncMock(side_effect=lambda _, steps, *rest: keys.do(steps)))
    moving = _Rollout(store, "shop", "v2", prefix, window, HealthMonitor(None, 0), None)
    await moving.step(ReleaseState("v2", 1), None, first)
    return keys


async def test_first_step_creates_a_cohort_for_each_attribute() -> None:
    router = Router((await first_step(None, {"user": ["ann"], "group": ["beta"]})).draft().rules)
    met = [router.choose("ann"), router.choose("bob", {"group": "beta"}), router.choose("bob")]
    assert [one.target for one in met] == ["v2", "v2", "v1"]


async def test_empty_space_prefix_is_stored() -> None:
    assert (await first_step("", None)).draft().state.spaces == ""


async def test_rollback_keeps_the_updated_url_of_the_previous_version() -> None:
    routes = routes_of(Keys())
    await routes.start("shop", "v1", url="http://old")
    await routes.start("shop", "v2", 10, url="http://b")
    await routes.start("shop", "v2", url="http://c")
    await routes.start("shop", "v1", url="http://new")
    rules = (await routes.rollback("shop")).rules
    assert rules is not None and rules.targets == {"v1": "http://new"}

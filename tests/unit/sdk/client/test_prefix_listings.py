"""Checks of a listing's path and prefix that the client makes, because no single response can settle them."""

from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import msgspec
import pytest
from msgspec import UNSET

import lastgood
from lastgood.api import requests
from lastgood.api.answers import ListedState, StatePage
from lastgood.api.moments import AtLabel
from lastgood.api.operation import SpacePrefix
from lastgood.client.listings import StateListing
from lastgood.conventions.shortened_names import PREFIX_REQUESTS, ShortenedNameCheck


def store_with_two_pages(last_value: Any) -> Any:
    async def ask(request: requests.ListStates) -> Any:
        row = ListedState("b", "", None, last_value) if request.after else ListedState("a", "", None)
        return SimpleNamespace(body=msgspec.json.encode(StatePage([row], None if request.after else "a", 1, 0)))

    async def fleet() -> None:
        return None

    class Store:
        door = SimpleNamespace(ask=ask)
        _shortened_names = ShortenedNameCheck()

    Store.fleet = staticmethod(fleet)
    return Store()


async def test_star_is_refused_only_if_no_page_has_that_key() -> None:
    request = requests.ListStates(path="/players/*")
    assert [row.state async for row in StateListing(store_with_two_pages(7), request)] == [UNSET, 7]
    with pytest.raises(lastgood.BadRequest, match=r"replace \* with a name"):
        await anext(StateListing(store_with_two_pages(UNSET), request))


@pytest.mark.parametrize(
    ("code", "error"), [("history_unreachable", lastgood.Unavailable), ("not_retained", lastgood.Incomplete)]
)
async def test_past_listing_fails_at_its_end_and_says_whether_a_retry_may_help(code, error) -> None:
    async def ask(request: requests.ListStates) -> Any:
        unreadable = {"b": "it has been deleted", "c": "the history before lvc:5 is missing"}
        codes = {"b": "not_retained", "c": code}
        page = StatePage([ListedState("a", "", None, 7)], None, 4, 3, unreadable=unreadable, unreadable_codes=codes)
        return SimpleNamespace(body=msgspec.json.encode(page))

    store = store_with_two_pages(7)
    store.door = SimpleNamespace(ask=ask)
    store._to_moment = AsyncMock(return_value=AtLabel("good"))
    listing = StateListing(store, requests.ListStates(), at="good", must_be_complete=True)
    assert (await anext(listing)).space == "a"
    with pytest.raises(error):
        await anext(listing)
    assert [*listing.unreadable] == ["b", "c"]


async def test_failed_lookup_of_shortened_names_results_in_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    async def ask(request: requests.ListSpaces) -> None:
        raise lastgood.Unavailable("overloaded")

    check = ShortenedNameCheck()
    assert [await check.warn(SimpleNamespace(ask=ask), "a" * length) for length in (94, 95, 95)] == [False, True, True]
    assert len(caplog.messages) == 1


def test_every_request_with_a_prefix_of_names_is_checked() -> None:
    structs = [value for value in vars(requests).values() if isinstance(value, type) and hasattr(value, "operation")]
    prefix_types = (SpacePrefix, SpacePrefix | None, SpacePrefix | msgspec.UnsetType)
    with_prefix = {
        struct
        for struct in structs
        for field in msgspec.structs.fields(struct)
        if field.name == "prefix" and field.type in prefix_types
    }
    # A declaration selects no spaces; the listings that use its index are checked.
    assert with_prefix == PREFIX_REQUESTS | {requests.CreateIndex, requests.DeleteIndex, requests.ListIndexes}

"""Merging the changes that the clusters of a fleet report."""

from types import SimpleNamespace

from msgspec import UNSET

from lastgood.api import requests
from lastgood.api.answers import Changes
from lastgood.client.fleet import listings


async def merged(*incomplete):
    async def ask_all(_):
        return dict(enumerate(Changes(0, 0, 1, [], [], incomplete=spaces) for spaces in incomplete))

    return (
        await listings.list_changes(SimpleNamespace(query_all=ask_all), requests.GetChanges(since="1m ago"))
    ).incomplete


async def test_incomplete_spaces_of_all_clusters_are_reported():
    assert await merged({"b": "gap"}, UNSET, {"a": "unreachable"}) == {"a": "unreachable", "b": "gap"}
    assert await merged(UNSET, UNSET) is UNSET

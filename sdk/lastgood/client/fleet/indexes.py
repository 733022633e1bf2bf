"""Declares indexes in all clusters of a fleet, and describes them as one index for each prefix."""

import asyncio
from typing import Any

from msgspec.structs import replace

from lastgood.api import requests
from lastgood.api.answers import IndexInfo
from lastgood.client.deleting.clusters import naming_outage
from lastgood.client.fleet.protocols import Clusters, Member


async def change_index(fleet: Clusters, request: requests.CreateIndex | requests.DeleteIndex, **options: Any) -> Any:
    """Sends a request to every cluster, and raises the first error. Repeating the request completes it."""

    async def send(member: Member) -> Any:
        with naming_outage(member):
            return await member.stream.ask(replace(request), **options)

    outcomes: list[Any] = await asyncio.gather(*map(send, fleet.members.values()), return_exceptions=True)
    for outcome in outcomes:
        if isinstance(outcome, BaseException):
            raise outcome
    if isinstance(request, requests.DeleteIndex):
        return None
    return _merge(dict(zip(fleet.members, outcomes, strict=True)))


async def list_indexes(fleet: Clusters, request: requests.ListIndexes) -> list[IndexInfo]:
    listings = await fleet.query_all(lambda member: member.stream.ask(replace(request)))
    indexes = {(name, index.prefix): index for name, listing in listings.items() for index in listing}
    return [
        _merge({name: indexes.get((name, prefix), IndexInfo(prefix, [], ready=False)) for name in listings})
        for prefix in sorted({prefix for _, prefix in indexes})
    ]


def _merge(index_by_cluster: dict[str, IndexInfo]) -> IndexInfo:
    """Combines the parts of one index. It is not ready if a change has reached only some of the clusters."""
    parts = list(index_by_cluster.values())
    fields = sorted({field for part in parts for field in part.fields})
    errors = []
    for name, part in index_by_cluster.items():
        if missing_fields := [field for field in fields if field not in part.fields]:
            errors.append(f"cluster {name} does not index {', '.join(missing_fields)}; repeat the creation or deletion")
        elif part.error is not None:
            errors.append(f"cluster {name}: {part.error}")
    return IndexInfo(
        parts[0].prefix,
        fields,
        ready=not errors and all(part.ready for part in parts),
        spaces=sum(part.spaces for part in parts),
        progress=min(part.progress for part in parts),
        memory_bytes=sum(part.memory_bytes for part in parts),
        error="; ".join(errors) or None,
    )

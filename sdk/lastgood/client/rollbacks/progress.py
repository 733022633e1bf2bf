"""Sends a request that searches many spaces, and reports its progress while it runs."""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from lastgood.api.answers import ChangedFields, RollbackProgress, SpacesRolledBack
from lastgood.api.requests import GetChangedFields, GetRollbackProgress, PostRollbacks, Request
from lastgood.client.protocols import Client
from lastgood.client.rollbacks.older_nodes import send_to_any_release
from lastgood.errors import LastgoodError, NotFound

SEARCH_TIMEOUT_S: Final = 1_800.0  # nodes may take this long to find the states of many spaces
POLL_S: Final = 1.0

OnProgress = Callable[[RollbackProgress], object]


async def send_rollback(store: Client, request: PostRollbacks, on_progress: OnProgress | None) -> SpacesRolledBack:
    async def send(request: PostRollbacks) -> SpacesRolledBack:
        result: SpacesRolledBack = await _search(store, request, request.idempotency_key, on_progress)
        return result

    return await send_to_any_release(send, request)


async def compare_fields(
    store: Client, request: GetChangedFields, progress_key: str, on_progress: OnProgress | None
) -> ChangedFields:
    if on_progress is not None:
        request = replace(request, progress_key=progress_key)
    report: ChangedFields = await _search(store, request, progress_key, on_progress)
    return report


async def _search(store: Client, request: Request, progress_key: str | None, on_progress: OnProgress | None) -> Any:
    response = store.ask(request, timeout_s=max(SEARCH_TIMEOUT_S, store.timing.timeout_s))
    if on_progress is None or progress_key is None:
        return await response
    poll_task = asyncio.create_task(_poll(store, progress_key, on_progress))
    try:
        return await response
    finally:
        poll_task.cancel()


async def progress_of(store: Client, idempotency_key: str) -> RollbackProgress | None:
    """Returns None if the rollback is not running."""
    try:
        progress: RollbackProgress = await store.ask(GetRollbackProgress(request=idempotency_key))
    except NotFound:
        return None
    return progress


async def _find_on_any_node(store: Client, idempotency_key: str) -> RollbackProgress | None:
    """A read runs on the node that received it, even if the client has since connected to the leader."""
    for url in store.door.healthy_urls():
        with suppress(NotFound):
            response = await store.door.ask(GetRollbackProgress(request=idempotency_key), first_url=url)
            return msgspec.json.decode(response.body, type=RollbackProgress)
    return None


async def _poll(store: Client, idempotency_key: str, on_progress: OnProgress) -> None:
    while True:
        await asyncio.sleep(POLL_S)
        try:
            progress = await progress_of(store, idempotency_key) or await _find_on_any_node(store, idempotency_key)
        except LastgoodError:
            continue  # if the cluster does not recover, the rollback itself reports the error
        if progress is not None:
            on_progress(progress)

"""Responds to the queries that a save sends to this node's bulk port."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final

import msgspec

from lastgood.answers import HistoryStatus
from lastgood_server.cluster.answer import Answer, Dispatch
from lastgood_server.cluster.archive import messages as history
from lastgood_server.cluster.archive.archivist import Archivist
from lastgood_server.cluster.archive.peers import HISTORY_TIMEOUT_S
from lastgood_server.cluster.consensus.replica import Replica
from lastgood_server.cluster.saving.messages import GetSource, Source, decode_query
from lastgood_server.cluster.storage.save_marker import ArchiveLimits
from lastgood_server.cluster.threads import await_callback
from lastgood_server.cluster.transfer.frames import InvalidTransferData, RefusedBody
from lastgood_server.node.machine import StateMachine

READ_INDEX_TIMEOUT_S: Final = 2.0
NO_ARCHIVE: Final = ArchiveLimits(capacity_bytes=0, changes_ms=0)
UNAVAILABLE: Final = RefusedBody("not_yet", "it cannot respond now")


class SaveServer:
    """Serves saves that are made in the name of a current member. It must be created on the event loop.

    History is otherwise available only to members, so a removed member's certificate must not give access to it.
    """

    def __init__(
        self,
        *,
        archivist: Archivist | None,
        dispatch: Dispatch,
        history_status: Callable[[], HistoryStatus],
        machine: StateMachine,
        replica: Replica,
    ) -> None:
        self._archivist = archivist
        self._dispatch = dispatch
        self._history_status = history_status
        self._machine = machine
        self._replica = replica
        self._loop = asyncio.get_running_loop()

    def respond(self, node_id: str, body: bytes) -> bytes | RefusedBody:
        """Responds to a query in the name of `node_id`. Runs on a transfer's thread. Raises InvalidTransferData."""
        response = asyncio.run_coroutine_threadsafe(self._respond(node_id, body), self._loop)
        try:
            return response.result(HISTORY_TIMEOUT_S)
        except TimeoutError:
            response.cancel()
            return UNAVAILABLE

    async def _respond(self, node_id: str, body: bytes) -> bytes | RefusedBody:
        configuration = self._replica.configuration
        if configuration is None:
            return RefusedBody("not_yet", "it has not joined a cluster yet")
        if configuration.find(node_id) is None:
            return RefusedBody("not_a_member", f"{node_id} is not a member of its cluster")
        try:
            query = decode_query(body)
        except msgspec.DecodeError as error:
            raise InvalidTransferData(f"invalid query: {error}") from None
        if isinstance(query, GetSource):
            read_index = await self._read_index()
            archivist = self._archivist
            source = Source(
                cluster_key=self._machine.registry.cluster_key,
                level=self._machine.registry.level,
                read_index=read_index,
                is_leader=self._replica.role == "leader",
                configuration=configuration,
                archive=archivist.configured_limits if archivist is not None and archivist.is_enabled else NO_ARCHIVE,
                has_complete_history=self._history_status().state == "complete",
            )
            return history.encode(source)
        request = history.ReadHistory(version=history.VERSION, query=query)
        answer: Answer = await await_callback(partial(self._dispatch, history.OPERATION, request))
        return answer.body if isinstance(answer.body, bytes) else UNAVAILABLE

    async def _read_index(self) -> int:
        """Returns 0 if no quorum confirms an index soon."""
        with suppress(TimeoutError):
            async with asyncio.timeout(READ_INDEX_TIMEOUT_S):
                read_index: int | None = await await_callback(self._replica.read_barrier)
                return read_index or 0
        return 0

"""Handles `POST /v1/states`: passes an atomic save on, and runs a batch as single saves with one result each."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from functools import partial
from hashlib import sha256
from typing import Any, Final

import msgspec

from lastgood.answers import SaveResult, StatesSaved
from lastgood.requests import PostStates, PutState
from lastgood_server.cluster.answer import Answer, ProblemError, Reply
from lastgood_server.cluster.consensus.replica import Replica
from lastgood_server.cluster.service.fleet import FleetView
from lastgood_server.cluster.service.pace import LoopBudget
from lastgood_server.cluster.service.reading.ranges import is_tag_list, live_etag
from lastgood_server.cluster.service.reading.reads import Reads
from lastgood_server.cluster.service.saved.decoding import Share
from lastgood_server.cluster.service.saved.saving import Saves, single_save

# All batches on a node together have at most 4 MiB or 512 saves in flight. More would fill the leader's queue or a
# follower's connection to it, and both these saves and other requests would be rejected.
IN_FLIGHT_BYTES_MAX: Final = 4 << 20
SAVE_BYTES_MIN: Final = IN_FLIGHT_BYTES_MAX // 512


class Batches:
    """Event loop only."""

    def __init__(self, saves: Saves, reads: Reads, fleet: FleetView, *, replica: Replica) -> None:
        self._saves, self._reads, self._fleet, self._replica = saves, reads, fleet, replica
        self._in_flight = Share(IN_FLIGHT_BYTES_MAX)
        self._loop_budget = LoopBudget(clock_s=lambda: replica.now())

    def post_states(self, request: PostStates, reply: Reply) -> Coroutine[Any, Any, None] | None:
        if request.is_batch:
            return self._save_each(request, reply)
        self._saves.save_atomically(request, reply)
        return None

    async def _save_each(self, request: PostStates, reply: Reply) -> None:
        if not self._replica.accepting_writes:
            await self._reads.caught_up()  # without a leader, fail once instead of once per save
        results, complete = dict[str, SaveResult](), asyncio.Event()

        def finished(space: str, held_bytes: int, response: Answer) -> None:
            self._in_flight.give_back(held_bytes)
            results[space] = _result(space, response)
            if len(results) == len(request.saves):
                complete.set()

        for element in request.saves:
            await self._loop_budget.wait()
            save = single_save(request, element)
            if request.idempotency_key is not None:
                save.idempotency_key = sha256(f"{request.idempotency_key} {save.space}".encode()).hexdigest()
            held_bytes = max(len(save.data), SAVE_BYTES_MIN)
            try:
                self._check(save)
                await self._in_flight.take(held_bytes)
            except ProblemError as error:
                finished(save.space, 0, error.answer)
            else:
                self._saves.put_state(save, partial(finished, save.space, held_bytes))
        if request.saves:
            await complete.wait()
        rows = [results[space] for space in request.spaces]
        reply(Answer(200, StatesSaved(failed=sum(row.status != 200 for row in rows), saved=rows)))

    def _check(self, save: PutState) -> None:
        """Performs the checks that the HTTP layer performs for a single save. Raises ProblemError."""
        if save.if_match is not None and not is_tag_list(save.if_match):
            detail = f"invalid if_match {save.if_match[:80]!r}: expected * or an ETag including its double quotes"
            raise ProblemError("bad_request", detail)
        if self._fleet.is_misplaced(save.space) and (place := self._fleet.place) is not None:
            home = place.map.home(save.space)
            nodes = place.map.clusters[home].split(",")
            detail = f"space {save.space!r} is in cluster {home} of the fleet: {', '.join(nodes)}"
            raise ProblemError("wrong_cluster", detail, cluster=home, nodes=nodes)


def _result(space: str, response: Answer) -> SaveResult:
    if response.status == 200 and (about := response.about) is not None:
        return SaveResult(space, 200, live_etag(about.uid or 0, about.epoch, about.lvc), about.lvc, about.epoch)
    # Errors, and responses that were forwarded from the leader, are plain dictionaries.
    body: Any = response.body
    fields = {**body, "space": space, "status": response.status}
    if response.status == 200 and response.headers and "ETag" in response.headers:
        fields["etag"] = response.headers["ETag"]
    return msgspec.convert(fields, SaveResult)

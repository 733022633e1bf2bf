"""Ensures that no linearizable read returns a space after its deadline.

The log's time lags behind the clock, and a backlog may keep an overdue space for seconds. If a read has found such a
space, the leader is asked to append an entry that names it, and the read is repeated. The clock alone never decides,
because an extension may be in flight.
"""

import asyncio
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any, Final

from lastgood_server.cluster.answer import Answer, DataStream, Dispatch, Reply, is_problem, problem
from lastgood_server.cluster.member_requests import ExpireIfDue
from lastgood_server.cluster.service.reading.same_space import read_uid_of
from lastgood_server.cluster.service.writing.batcher import EntryTimestamper
from lastgood_server.node.machine import StateMachine

CLOCK_LAG_MS_MAX: Final = 250  # a follower reads the leader's time from entries, periodically and after their commit


class OverdueCheck:
    """Checks the responses to the operations in `SPACE_READS`. Event loop only."""

    def __init__(
        self,
        dispatch: Dispatch,
        spawn: Callable[[Coroutine[Any, Any, None]], asyncio.Task[Any]],
        *,
        machine: StateMachine,
        stamper: EntryTimestamper,
    ) -> None:
        self._dispatch = dispatch
        self._spawn = spawn
        self._machine = machine
        self._stamper = stamper

    def check(self, name: str, read_again: Callable[[Reply], object], reply: Reply, response: Answer) -> None:
        """Passes the response to `reply`, unless it was read from a space that may be overdue."""
        versions = self._machine.version_reader
        if not versions.has_deadlines or response.status >= 429:  # a failure of the node says nothing about data
            reply(response)
            return
        current_uid = versions.uid_of(name)
        uid = read_uid_of(response) or current_uid
        if not versions.is_overdue(uid, max(self._machine.now_ms, self._stamper.now_ms()) + CLOCK_LAG_MS_MAX):
            reply(response)
            return
        if isinstance(response.body, DataStream):
            self._spawn(response.body.aclose())
        if uid == current_uid:
            self._dispatch("expireIfDue", ExpireIfDue(space=name), partial(_read_if_decided, name, read_again, reply))
        else:  # it may have been deleted only after the read
            read_again(reply)


def _read_if_decided(name: str, read_again: Callable[[Reply], object], reply: Reply, outcome: Answer) -> None:
    if is_problem(outcome.body):
        detail = f"the deadline of space {name!r} is due, but the leader could not decide on it"
        reply(problem("no_leader", f"{detail}: {outcome.body['detail']}"))
    else:
        read_again(reply)

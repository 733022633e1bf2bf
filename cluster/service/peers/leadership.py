"""Requests that wait for a leader: of clients that want to hear of the next one, and those that meet an election or a
handover."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Final

from lastgood import answers, requests
from lastgood_server.cluster.answer import Answer, ProblemError, Reply, is_problem, parse_wait_ms
from lastgood_server.cluster.consensus.replica import Replica
from lastgood_server.cluster.consensus.succession import Succession
from lastgood_server.cluster.service.pace import Places
from lastgood_server.cluster.service.phase import Phase

WAITS_MAX: Final = 1_000  # each has a connection of its own, and other clients need some too
AGAIN_S: Final = 0.05  # a handover that fails ends without a change of the leader


class LeaderWaits:
    """Waits for changes of the leader. Loop thread only."""

    def __init__(self, *, phase: Phase, replica: Replica, succession: Succession) -> None:
        self._phase, self._replica, self._succession = phase, replica, succession
        self._places = Places(WAITS_MAX, "requests are waiting for a new leader, which is this node's limit")
        self._change = asyncio.Event()

    def wake(self) -> None:
        """Lets all requests look again, because the leader has changed or the node stops."""
        self._change.set()
        self._change = asyncio.Event()

    @property
    def led_term(self) -> int:
        """Highest term in which this node may have known a leader."""
        replica = self._replica
        return replica.term if replica.leader is not None else max(0, replica.term - 1)

    async def get_leader(self, args: requests.GetLeader, reply: Reply) -> None:
        replica = self._replica
        with self._places, suppress(TimeoutError):
            async with asyncio.timeout(parse_wait_ms(args.wait or "0s") / 1000):
                while (replica.leader is None or replica.term <= args.after_term) and not self._phase.draining:
                    await self._change.wait()
        if replica.leader is None:
            raise ProblemError("no_leader", "no leader is known at the moment")
        reply(Answer(200, answers.Leadership(replica.leader, replica.term)))

    async def is_worth_repeating(self, answer: Answer, waited_s: float) -> bool:
        """Waits a moment and returns True if a request was refused for lack of a leader, and there will soon be one.

        Such a request had no effect. A node that hears no majority refuses at once, so that its client asks another.
        """
        if not is_problem(answer.body) or answer.body["code"] != "no_leader":
            return False
        if waited_s > 2 * self._replica.config.election_max_s or not self._hears_majority():
            return False
        with suppress(TimeoutError):
            async with asyncio.timeout(AGAIN_S):
                await self._change.wait()
        return True

    def _hears_majority(self) -> bool:
        replica = self._replica
        if not replica.is_open or replica.outside or replica.lost_disk or self._succession.halts_for:
            return False
        return replica.core.membership.is_majority(peer.id for peer in replica.peers() if replica.hears(peer.id))

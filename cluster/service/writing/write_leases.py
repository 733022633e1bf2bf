"""Write leases of spaces: queues that the leader keeps outside the log, so that writers can wait.

A lease only orders the clients that ask for one. The conditions of a transaction (epoch, LVC, versions of pages)
still decide whether it is committed, also for clients without a lease. A lease ends with the next version of the
space, from any writer.
"""

from __future__ import annotations

from bisect import insort
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from lastgood import requests
from lastgood.answers import Turn
from lastgood_server.cluster.answer import (
    Answer,
    Reply,
    problem,
)
from lastgood_server.cluster.consensus.replica import Replica
from lastgood_server.cluster.service.conditions import about_of, unwrap
from lastgood_server.cluster.service.reading.barrier import Barrier
from lastgood_server.cluster.service.writing.holders import CHECK_S, PAUSE_S
from lastgood_server.node.machine import StateMachine

# A waiting client gets an answer after this time at most, and asks again: so the leader knows that it still waits.
ANSWER_S: Final = 0.3
LOST_S: Final = 0.8  # a client that was silent for so long loses its place
PLACES_MAX: Final = 1_000  # for one space
SPACES_MAX: Final = 10_000

LeaseAnswer = Callable[[bool | None], None]
"""Whether the lease is granted; None when this node leads no more."""


@dataclass(eq=False)
class _Place:
    """Client in the queue for a lease. The first one may have the lease."""

    holder: str
    since_s: float  # when it began to wait
    heard_s: float  # its last request
    until_s: float  # when `answer` is due, with or without the lease
    answer: LeaseAnswer | None
    version: object = None  # version of the space when this client got the lease; None before


class WriteLeases:
    """Write leases of all spaces. Loop thread only; times are monotonic seconds."""

    def __init__(self, version: Callable[[str], object]) -> None:
        """`version`: returns a value that differs after each change of that space, and is never None."""
        self._version = version
        self._queues: dict[str, list[_Place]] = {}
        self._term: int | None = None
        self._since_s = 0.0  # start of this term
        self._checked_s = 0.0

    def ask(self, space: str, holder: str, waited_s: float, wait_s: float, answer: LeaseAnswer, now_s: float) -> bool:
        """Asks for the lease. Calls `answer(True)` when this client has it, `answer(False)` when it should ask again.
        `waited_s`: how long it has waited, so that a new leader gives it its old place. Returns False if the queue is
        full."""
        queue = self._queues.get(space, [])
        place = next((one for one in queue if one.holder == holder), None)
        if place is None:
            if len(queue) >= PLACES_MAX or (not queue and len(self._queues) >= SPACES_MAX):
                return False
            place = _Place(holder, now_s - waited_s, now_s, now_s, None)
            writes = bool(queue) and queue[0].version is not None
            insort(queue, place, lo=int(writes), key=lambda one: one.since_s)
            self._queues[space] = queue
        if place.answer is not None:
            place.answer(False)
        place.heard_s, place.until_s, place.answer = now_s, now_s + min(wait_s, ANSWER_S), answer
        self.changed(space, now_s)
        return True

    def take_if_free(self, space: str, holder: str, now_s: float) -> bool:
        """Gives the lease to a client that asks with its commit. Returns False if others have it or wait for it."""
        queue = self._queues.get(space)
        if queue is not None:
            return queue[0].holder == holder and queue[0].version is not None  # the request came again
        if self._may_be_claimed(now_s) or len(self._queues) >= SPACES_MAX:
            return False
        self._queues[space] = [_Place(holder, now_s, now_s, now_s, None, self._version(space))]
        return True

    def extend(self, space: str, holder: str, now_s: float) -> bool:
        """Extends the lease of a client that still writes. A new leader knows no leases, so the first client that
        claims one keeps it. Returns False if this client has none."""
        queue = self._queues.get(space, [])
        if self._may_be_claimed(now_s) and not (queue and queue[0].version is not None):
            place = _Place(holder, now_s, now_s, now_s, None, self._version(space))
            self._queues[space] = queue = [place, *queue]
        if not queue or queue[0].holder != holder or queue[0].version is None:
            return False
        queue[0].heard_s = now_s
        return True

    def end(self, space: str, holder: str, now_s: float) -> None:
        """Removes a client that neither writes nor waits any more."""
        left = [one for one in self._queues.get(space, []) if one.holder != holder]
        if space in self._queues:
            self._queues[space] = left
            self.changed(space, now_s)

    def wanted(self, space: str) -> bool:
        """True if a client has the lease or waits for it."""
        return space in self._queues

    def changed(self, space: str, now_s: float) -> None:
        """Ends the lease if the space has a new version, and gives it to the next client."""
        queue = self._queues.get(space)
        if queue is None:
            return
        if queue and queue[0].version is not None and queue[0].version != self._version(space):
            del queue[0]
        if queue and queue[0].answer is not None and (queue[0].version is not None or not self._may_be_claimed(now_s)):
            answer, queue[0].answer, queue[0].version = queue[0].answer, None, self._version(space)
            answer(True)
        if not queue:
            del self._queues[space]

    def _may_be_claimed(self, now_s: float) -> bool:
        """True while a client may still use a lease of the previous leader that it has not claimed here yet."""
        return now_s - self._since_s < LOST_S

    def check(self, term: int | None, now_s: float) -> None:
        """Removes silent clients and answers waiting ones. Called every CHECK_S. `term`: in which this node leads and
        accepts writes, else None."""
        late_s, self._checked_s = now_s - self._checked_s - CHECK_S, now_s
        if term != self._term:
            waiting = [one for queue in self._queues.values() for one in queue]
            self._term, self._since_s, self._queues = term, now_s, {}
            for place in waiting:
                if place.answer is not None:
                    place.answer(None)
        for space, queue in list(self._queues.items()):
            if late_s > PAUSE_S:  # this node was too busy to read requests
                for place in queue:
                    place.heard_s += late_s
            queue[:] = [one for one in queue if one.answer is not None or now_s - one.heard_s < LOST_S]
            for place in [one for one in queue if one.answer is not None and one.until_s <= now_s]:
                answer, place.answer, place.heard_s = place.answer, None, now_s
                if answer is not None:
                    answer(False)
            self.changed(space, now_s)


class Leasing:
    """The operation on write leases, on the leader."""

    def __init__(self, barrier: Barrier, *, machine: StateMachine, replica: Replica, write_leases: WriteLeases) -> None:
        self._machine, self._replica, self._write_leases = machine, replica, write_leases
        self._barrier = barrier

    def take_turn(self, args: requests.TakeTurn, reply: Reply) -> None:
        leases, replica = self._write_leases, self._replica
        now_s, term, last_index = replica.now(), replica.term, replica.last_index

        def answer(taken: bool | None) -> None:
            if taken is None:
                reply(problem("no_leader", "the leader changed while waiting for the write lease; retry"))
                return
            # An entry that this leader has proposed since then is committed: so a majority has confirmed it since then.
            confirmed = replica.role == "leader" and replica.term == term and replica.applied_index > last_index
            self._barrier.run("stale" if confirmed or not taken else "linearizable", lambda: send(taken), reply)

        def send(taken: bool) -> None:
            info = unwrap(self._machine.space(args.space))
            reply(
                Answer(200, Turn(taken, info.lvc, info.epoch, info.uid, info.size), about=about_of(self._machine, info))
            )

        if args.state == "ended":
            leases.end(args.space, args.holder, now_s)
            answer(False)
        elif args.state == "writing":
            answer(leases.extend(args.space, args.holder, now_s))
        elif not leases.ask(args.space, args.holder, args.waited_s, args.wait_s, answer, now_s):
            reply(problem("rate_limited", f"too many writers wait for space {args.space!r} (limit: {PLACES_MAX})"))

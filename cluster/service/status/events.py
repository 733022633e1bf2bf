"""Operations that read events: at once, by a long poll, as a stream, or summed up as recent activity."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import nullcontext
from typing import Any, Final

from lastgood import requests
from lastgood.answers import Happening
from lastgood.api.events import POSITION_COMMENT
from lastgood_server.cluster.answer import OWN_EVENT_TYPES, Answer, FallenBehind, Reply, parse_wait_ms
from lastgood_server.cluster.consensus.replica import Replica
from lastgood_server.cluster.service.conditions import refusal, unwrap
from lastgood_server.cluster.service.pace import Places
from lastgood_server.cluster.service.reading.barrier import Barrier
from lastgood_server.cluster.service.status.feed import AnyEvent, EventFeed, EventLines, event_body
from lastgood_server.cluster.service.status.history import recent_activity
from lastgood_server.cluster.service.status.repair_runs import RepairRuns
from lastgood_server.node.log.results import Refusal
from lastgood_server.node.machine import StateMachine

EVENTS_A_TICK: Final = 100  # written to a stream at once
# A stream ends after this time without events if no leader is known, so that its reader tries another node.
LEADERLESS_S: Final = 3.0
POSITION_S: Final = 2.0  # a stream without events reports its position after this time, plus up to LEADERLESS_S
EVENT_WAITS_MAX: Final = 4_000  # long polls; each is a task that runs again at every event


class EventReads:
    """One method for each operation, named like it. Loop thread only."""

    def __init__(
        self, barrier: Barrier, repair_runs: RepairRuns, *, feed: EventFeed, machine: StateMachine, replica: Replica
    ) -> None:
        self._feed, self._machine, self._replica = feed, machine, replica
        self._waits = Places(EVENT_WAITS_MAX, "requests are waiting for events, which is this node's limit")
        self._lines = EventLines()
        self._barrier, self._repair_runs = barrier, repair_runs
        # The last answer to `list_history`, and counters that show whether it is still right.
        self._history: tuple[tuple[int, ...], list[Happening]] = ((), [])

    async def get_events(self, args: requests.GetEvents, reply: Reply) -> None:
        """Replies with events after `index`; if there are none, with those that come within `wait`."""
        cursor = _EventCursor(args, after=args.index or 0, feed=self._feed, machine=self._machine)
        deadline = asyncio.get_running_loop().time() + (parse_wait_ms(args.wait) / 1000 if args.wait else 0)
        with self._waits if args.wait else nullcontext():
            while not (found := cursor.take(args.limit)):
                left = deadline - asyncio.get_running_loop().time()
                if left <= 0 or self._feed.closed:
                    break
                await self._feed.wait(left)
        if isinstance(found, Answer):
            reply(found)
            return
        seqs = [event.seq for event in found if not isinstance(event, dict)]
        following = f"index={seqs[-1]}" if len(seqs) == args.limit else None
        reply(Answer(200, [event_body(event) for event in found], next=following))

    async def list_history(self, args: requests.ListHistory, reply: Reply) -> None:
        if (refused := await self._barrier.passed(args.consistency)) is not None:
            reply(refused)
            return
        machine, feed = self._machine, self._feed
        known = (
            machine.event_seq,
            machine.of_updates.newest_id,
            len(machine.of_updates.open),
            feed.own_count,
            args.limit,
        )
        if self._history[0] != known:  # consoles ask again and again
            own = [event for _, event in feed.own_after(0)]
            updates = unwrap(machine.of_updates.newest(None, limit=args.limit))
            self._history = known, await recent_activity(machine.of_cluster.rare_events, updates, own, args.limit)
        entries = [*self._history[1], *await self._repair_runs.entries()]
        reply(Answer(200, sorted(entries, key=lambda entry: entry.at, reverse=True)[: args.limit]))

    async def subscribe(self, args: requests.GetEvents) -> AsyncIterator[bytes] | Answer:
        """Returns new events, or those after the resume point; a problem if that is no longer kept."""
        if args.last_event_id is not None:
            after = int(args.last_event_id)
        elif args.index is not None:
            after = args.index
        else:
            types = args.types.split(",") if args.types else [None]
            if not OWN_EVENT_TYPES.issuperset(types):  # its own events are current even if it lags
                # A node that was just started, or installs a checkpoint, would report old rollbacks as new.
                refused = await self._barrier.passed("linearizable")
                if refused is not None:
                    return refused
            after = self._machine.event_seq
        cursor = _EventCursor(args, after=after, feed=self._feed, machine=self._machine)
        first = cursor.take(EVENTS_A_TICK)
        return first if isinstance(first, Answer) else self._follow(cursor, first)

    async def _follow(self, cursor: _EventCursor, first: list[AnyEvent]) -> AsyncIterator[bytes]:
        found: list[AnyEvent] | Answer = first
        now, position_due_at = asyncio.get_running_loop().time, 0.0
        while not isinstance(found, Answer):
            if found:
                yield b"".join(map(self._lines.line, found))
            elif now() >= position_due_at:
                position_due_at = now() + POSITION_S
                yield f"{POSITION_COMMENT}{cursor.after}\n\n".encode()
            else:
                led = self._replica.leader is not None  # a removed node has none; a new leader is an event
                woken = await self._feed.wait(LEADERLESS_S)
                if self._feed.closed or not (led or woken):
                    return
            found = cursor.take(EVENTS_A_TICK)
        raise FallenBehind


class _EventCursor:
    """Cursor of one reader in the replicated events and in this node's own."""

    def __init__(self, args: requests.GetEvents, *, after: int, feed: EventFeed, machine: StateMachine) -> None:
        self._feed, self._machine = feed, machine
        self._types = frozenset(args.types.split(",")) if args.types else None
        self._space = args.space
        self.after = after
        self._own_after = feed.own_count

    def take(self, limit: int) -> list[AnyEvent] | Answer:
        """Returns the next events, replicated ones first; a problem if some of them are no longer kept."""
        newest = self._machine.event_seq
        found = self._machine.events(self.after, types=self._types, space=self._space, limit=limit)
        if isinstance(found, Refusal):
            return refusal(found)
        # Also moves past events that the filter leaves out; else the resume point would be no longer kept some day.
        self.after = found[-1].seq if len(found) == limit else max(newest, self.after)
        return [*found, *self._own_events()]

    def _own_events(self) -> list[dict[str, Any]]:
        taken = []
        for number, event in self._feed.own_after(self._own_after):
            self._own_after = number
            if (self._types is None or event["type"] in self._types) and self._space in (None, event["space"]):
                taken.append(event)
        return taken

"""Events for clients: formats replicated ones, keeps this node's own, and wakes readers that wait for new ones.

A replicated event has a `seq`, an event of this node has `node` instead. Readers are woken a few at a time, because
consensus needs the loop too. No events are queued for a reader: a slow one that misses events gets the error `gone`.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict, deque
from collections.abc import Callable
from typing import Any, Final

from lastgood_server.cluster.answer import format_event, rfc3339
from lastgood_server.node.log.results import EventRecord

OWN_KEPT: Final = 1000  # this node's own events
WOKEN_A_TICK: Final = 32  # readers; each takes about 0.1 ms to format and write
WAKE_PAUSE_S: Final = 0.003  # pause before the next readers, so that half of the loop's time is left for others
LINES_KEPT: Final = 1000  # formatted events

AnyEvent = EventRecord | dict[str, Any]  # a replicated event, or one of this node's own


def event_body(event: AnyEvent) -> dict[str, Any]:
    """Event as the members of a JSON object."""
    if isinstance(event, dict):
        return event
    return {
        "seq": event.seq,
        "index": event.index,
        "type": event.type,
        "space": event.space or None,
        "at": rfc3339(event.at_ms),
        **event.body,
    }


class EventLines:
    """Cache of the newest events as text lines, so that each is formatted once for all streams."""

    def __init__(self) -> None:
        # By identity, because after the state was replaced, another event may have the same `seq`.
        self._lines: OrderedDict[int, tuple[AnyEvent, bytes]] = OrderedDict()

    def line(self, event: AnyEvent) -> bytes:
        kept = self._lines.get(id(event))
        if kept is None:
            kept = self._lines[id(event)] = event, format_event(event_body(event))
            if len(self._lines) > LINES_KEPT:
                self._lines.popitem(last=False)
        return kept[1]


class EventFeed:
    """Wakes readers when there are new events, and keeps this node's own ones. Loop thread only."""

    def __init__(self, *, node_id: str, wall_ms: Callable[[], int]) -> None:
        self._node_id = node_id
        self.wall_ms = wall_ms
        self._waiting: dict[asyncio.Future[None], None] = {}
        self._due: OrderedDict[asyncio.Future[None], None] = OrderedDict()  # readers to wake, in this order
        self._waking: asyncio.TimerHandle | None = None
        self._own: deque[tuple[int, dict[str, Any]]] = deque(maxlen=OWN_KEPT)
        self.own_count = 0  # own events since the start; the number of the last one
        self.closed = False

    def add_own(self, event_type: str, space: str | None = None, index: int | None = None, **facts: Any) -> None:
        """Records an event of this node, which is not in the log. `index`: of the log entry that it is about."""
        self.own_count += 1
        event = {
            "index": index,
            "type": event_type,
            "space": space,
            "at": rfc3339(self.wall_ms()),
            "node": self._node_id,
            **facts,
        }
        self._own.append((self.own_count, event))
        self.signal()

    def own_after(self, number: int) -> list[tuple[int, dict[str, Any]]]:
        """Own events after that number, oldest first, with their numbers."""
        return [item for item in self._own if item[0] > number]

    def signal(self) -> None:
        """Wakes all waiting readers, a few at a time, because there may be new events."""
        self._due.update(self._waiting)
        self._waiting.clear()
        if self._due and self._waking is None:
            self._wake()

    def _wake(self) -> None:
        for _ in range(min(WOKEN_A_TICK, len(self._due))):
            _release(self._due.popitem(last=False)[0])
        self._waking = asyncio.get_running_loop().call_later(WAKE_PAUSE_S, self._wake) if self._due else None

    def close(self) -> None:
        self.closed = True
        for reader in [*self._due, *self._waiting]:
            _release(reader)

    async def wait(self, timeout_s: float | None) -> bool:
        """Waits for events. Returns True if there may be new ones, False after `timeout_s` or when the node stops."""
        if self.closed:
            return False
        reader = asyncio.get_running_loop().create_future()
        self._waiting[reader] = None
        try:
            async with asyncio.timeout(timeout_s):
                await reader
        except TimeoutError:
            return False
        finally:
            self._waiting.pop(reader, None)
            self._due.pop(reader, None)
        return not self.closed


def _release(reader: asyncio.Future[None]) -> None:
    if not reader.done():
        reader.set_result(None)

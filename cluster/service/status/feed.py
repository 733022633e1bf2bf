"""Formats events for clients, stores this node's local events, and wakes the readers that wait for new events.

A replicated event has a `seq` field, whereas a local event has a `node` field. Readers are woken a few at a time,
because consensus needs the event loop too. Events are not queued per reader: a reader that is so slow that it misses
events gets the error `gone`.
"""

import asyncio
from collections import OrderedDict, deque
from collections.abc import Callable
from typing import Any, Final

from lastgood_server.cluster.answer import format_event, rfc3339
from lastgood_server.node.log.results import EventRecord

LOCAL_EVENTS_MAX: Final = 1000
READERS_PER_TICK: Final = 32  # each reader needs about 0.1 ms to format and write its events
WAKE_PAUSE_S: Final = 0.003  # between groups of readers, which leaves half of the event loop's time for other work
CACHED_LINES_MAX: Final = 1000

AnyEvent = EventRecord | dict[str, Any]  # a replicated or a local event


def event_body(event: AnyEvent) -> dict[str, Any]:
    """Returns the fields of an event's JSON object."""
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


class EventLineCache:
    """Caches the text of the newest events, so that each is formatted only once for all streams."""

    def __init__(self) -> None:
        # The key is `id(event)`, because another event may have the same `seq` after the state has been replaced.
        # Each entry references its event, so that the ID cannot be reused.
        self._lines: OrderedDict[int, tuple[AnyEvent, bytes]] = OrderedDict()

    def line(self, event: AnyEvent) -> bytes:
        entry = self._lines.get(id(event))
        if entry is None:
            entry = event, format_event(event_body(event))
            self._lines[id(event)] = entry
            if len(self._lines) > CACHED_LINES_MAX:
                self._lines.popitem(last=False)
        _, text = entry
        return text


class EventFeed:
    """Stores this node's local events, and wakes readers when there are new events. Event loop only."""

    def __init__(self, *, node_id: str, wall_ms: Callable[[], int]) -> None:
        self._node_id = node_id
        self.wall_ms = wall_ms
        # These two dicts are ordered sets.
        self._waiting_readers: dict[asyncio.Future[None], None] = {}
        self._readers_to_wake: OrderedDict[asyncio.Future[None], None] = OrderedDict()
        self._wake_timer: asyncio.TimerHandle | None = None
        self._local_events: deque[tuple[int, dict[str, Any]]] = deque(maxlen=LOCAL_EVENTS_MAX)
        self.local_event_count = 0  # since startup, so this is also the number of the newest local event
        self.closed = False

    def add_local_event(
        self, event_type: str, space: str | None = None, index: int | None = None, **fields: Any
    ) -> None:
        """Records a local event, which is not replicated. `index` identifies the log entry that it concerns."""
        self.local_event_count += 1
        event = {
            "index": index,
            "type": event_type,
            "space": space,
            "at": rfc3339(self.wall_ms()),
            "node": self._node_id,
            **fields,
        }
        self._local_events.append((self.local_event_count, event))
        self.signal()

    def local_events_after(self, after_number: int) -> list[tuple[int, dict[str, Any]]]:
        """Returns the later local events with their numbers, oldest first."""
        return [(number, event) for number, event in self._local_events if number > after_number]

    def signal(self) -> None:
        """Wakes all waiting readers, a few at a time, because there may be new events."""
        self._readers_to_wake.update(self._waiting_readers)
        self._waiting_readers.clear()
        if self._readers_to_wake and self._wake_timer is None:
            self._wake_next_readers()

    def _wake_next_readers(self) -> None:
        for _ in range(min(READERS_PER_TICK, len(self._readers_to_wake))):
            reader, _ = self._readers_to_wake.popitem(last=False)
            _wake_reader(reader)
        if self._readers_to_wake:
            self._wake_timer = asyncio.get_running_loop().call_later(WAKE_PAUSE_S, self._wake_next_readers)
        else:
            self._wake_timer = None

    def close(self) -> None:
        self.closed = True
        for reader in [*self._readers_to_wake, *self._waiting_readers]:
            _wake_reader(reader)

    async def wait(self, timeout_s: float | None) -> bool:
        """Waits for events. Returns True if there may be new ones, False after `timeout_s` or when the node stops."""
        if self.closed:
            return False
        reader = asyncio.get_running_loop().create_future()
        self._waiting_readers[reader] = None
        try:
            async with asyncio.timeout(timeout_s):
                await reader
        except TimeoutError:
            return False
        finally:
            self._waiting_readers.pop(reader, None)
            self._readers_to_wake.pop(reader, None)
        return not self.closed


def _wake_reader(reader: asyncio.Future[None]) -> None:
    if not reader.done():
        reader.set_result(None)

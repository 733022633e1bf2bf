"""The network between simulated processes: connections as TCP gives them, and all that goes wrong with those.

Within one direction of a connection bytes arrive in order, once, or not at all; between connections nothing is ordered.
What happens: delay, bytes that wait behind a cut and arrive when it heals, loss (bytes come late, everything behind
them too), resets that each end learns of in its own time, so that bytes of an old connection arrive after the new one
is up, peers whose machine went off and which simply fall silent. Three things run on it: the members' connections
(asyncio protocols), transfers (blocking sockets, `sockets.py`), requests that are passed on (`streams.py`).
"""

from __future__ import annotations

import asyncio
import errno
import os
import random
from collections import deque
from collections.abc import Callable
from typing import Any, Final

from lastgood_server.chaos.sim.cluster.clock import Timeline
from lastgood_server.chaos.sim.cluster.life import Life
from lastgood_server.chaos.sim.cluster.loop import NodeLoop

RETRANSMIT_S: Final = (0.2, 0.4)  # a lost piece comes so much later
BACK_S: Final = (0.0, 0.15)  # after a cut has healed
RESET_LATE_S: Final = (0.3, 0.5)

FIN: Final = bytearray()  # this very object, in a direction's queue: the writer has closed
Address = tuple[str, int]


class End:
    """One end of a connection, as a kernel has it. `on_change` is called in the process when something arrived."""

    def __init__(self, network: SimNetwork, life: Life, peer: str) -> None:
        self.network, self.life, self.peer = network, life, peer
        self.other: End = self
        self.inbox: deque[bytes | bytearray] = deque()
        self.finished = False  # the other side closed after its last byte
        self.broken: OSError | None = None
        self.closed = False
        self.on_change: Callable[[], None] = lambda: None
        self.on_drain: Callable[[], None] | None = None
        self._way: deque[tuple[float, bytes | bytearray]] = deque()  # in flight from here: (arrival time, bytes)
        self._last_s = 0.0
        self._pumping = False
        self.way_bytes = 0

    def send(self, data: bytes) -> None:
        """Raises OSError on a dead connection."""
        self.life.effect()
        if self.broken is not None:
            raise self.broken
        if self.closed:
            raise BrokenPipeError(errno.EPIPE, os.strerror(errno.EPIPE))
        self._put(data)

    def _put(self, data: bytes | bytearray) -> None:
        arrives_s = max(self._last_s, self.network.timeline.now + self.network.hop(self.life.name, self.peer))
        self._last_s = arrives_s
        self._way.append((arrives_s, data))
        self.way_bytes += len(data)
        self.pump_later()

    def pump_later(self) -> None:
        if self._way and not self._pumping and self.network.passes(self.life.name, self.peer):
            self._pumping = True
            timeline = self.network.timeline
            timeline.after(max(0.0, self._way[0][0] - timeline.now), self._pump)

    def _pump(self) -> None:
        self._pumping = False
        way, other, now = self._way, self.other, self.network.timeline.now
        if not self.network.passes(self.life.name, self.peer):
            return
        while way and way[0][0] <= now:
            _, data = way.popleft()
            self.way_bytes -= len(data)
            if other.life.dead or other.closed:
                if data is not FIN:
                    self.network.tell_reset(other, self)
            elif data is FIN:
                other.finished = True
                other.life.run(other._changed)
            else:
                other.inbox.append(data)
                other.life.run(other._changed)
        if self.on_drain is not None and not self.life.dead:
            self.life.run(self.on_drain)
        self.pump_later()

    def _changed(self) -> None:
        if not self.closed:
            self.on_change()

    def close(self) -> None:
        """Closes in order: the sent bytes arrive, then the end of the stream."""
        if not self.closed:
            self.closed = True
            if self.broken is None and not self.life.dead:
                self._put(FIN)
            self.network.forget(self)

    def abort(self) -> None:
        """Sends a reset. Bytes in flight may still arrive before it."""
        if not self.closed:
            self.closed = True
            self.network.tell_reset(self, self.other)
            self.network.forget(self)

    def hear_reset(self) -> None:
        """In the process of this end."""
        if self.broken is None and not self.closed:
            self.broken = ConnectionResetError(errno.ECONNRESET, os.strerror(errno.ECONNRESET))
            self.inbox.clear()
            self._changed()

    def lose_what_is_on_its_way(self, rng: random.Random) -> None:
        """The machine of this end went off: only a first part of what was sent ever left it."""
        for _ in range(rng.randint(0, len(self._way))):
            self.way_bytes -= len(self._way.pop()[1])


class SimNetwork:
    """Listeners and connections of all nodes, and faults between them. Nodes are named; an address is (node, port)."""

    def __init__(self, timeline: Timeline, rng: random.Random, hop_s: tuple[float, float]) -> None:
        self.timeline = timeline
        self.rng = rng
        self.hop_s = hop_s
        self.off: set[str] = set()  # machines without power
        self._listeners: dict[Address, tuple[Life, Callable[[End], None]]] = {}
        self._ends: dict[End, None] = {}
        self._cuts: set[tuple[str, str]] = set()
        self._delays: dict[tuple[str, str], tuple[float, float]] = {}
        self._losses: dict[tuple[str, str], float] = {}

    # ---------------------------------------------------------------- weather
    def passes(self, source: str, target: str) -> bool:
        return not ((self._cuts and (source, target) in self._cuts) or target in self.off)

    def hop(self, source: str, target: str) -> float:
        """Seconds that the next piece takes."""
        low_s, high_s = self._delays.get((source, target), self.hop_s) if self._delays else self.hop_s
        seconds = low_s + (high_s - low_s) * self.rng.random()
        lost = self._losses.get((source, target)) if self._losses else None
        while lost is not None and self.rng.random() < lost:
            seconds += self.rng.uniform(*RETRANSMIT_S)
        return seconds

    def cut(self, source: str, target: str) -> None:
        """Blocks traffic from source to target. Bytes in flight wait."""
        self._cuts.add((source, target))

    def mend(self, source: str, target: str) -> None:
        if (source, target) in self._cuts:
            self._cuts.discard((source, target))
            self._go_on(lambda end: end.life.name == source and end.peer == target)

    def heal(self) -> None:
        """No cuts, delays and losses any more."""
        self._cuts.clear()
        self._delays.clear()
        self._losses.clear()
        self._go_on(lambda end: True)

    def delay(self, source: str, target: str, seconds: tuple[float, float]) -> None:
        self._delays[source, target] = seconds

    def lose(self, source: str, target: str, share: float) -> None:
        """That share of the pieces has to be sent again."""
        self._losses[source, target] = min(share, 0.9)

    def reset(self, a: str, b: str) -> None:
        """All connections between a and b die; each end learns of it in its own time."""
        for end in list(self._ends):
            if end.life.name == a and end.peer == b and not end.closed:
                first, second = (end, end.other) if self.rng.random() < 0.5 else (end.other, end)
                first.life.after(self.rng.uniform(0.0, 0.05), first.hear_reset)
                late_s = RESET_LATE_S if self.rng.random() < 0.6 else (0.0, 0.2)
                second.life.after(self.rng.uniform(*late_s), second.hear_reset)

    def _go_on(self, wanted: Callable[[End], bool]) -> None:
        for end in list(self._ends):
            if wanted(end):
                self.timeline.after(self.rng.uniform(*BACK_S), end.pump_later)

    def tell_reset(self, source: End, target: End) -> None:
        """A reset on its way; one that a cut holds up is sent again, as long as anybody is there to send it."""
        if target.closed or target.broken is not None or target.life.dead:
            return
        if self.passes(source.life.name, target.life.name):
            self.timeline.after(self.hop(source.life.name, target.life.name), target.life.run, target.hear_reset)

    # ---------------------------------------------------------------- connections
    def listen(self, life: Life, port: int, accept: Callable[[End], None]) -> None:
        address = (life.name, port)
        known = self._listeners.get(address)
        if known is not None and not known[0].dead:
            raise OSError(errno.EADDRINUSE, os.strerror(errno.EADDRINUSE))
        self._listeners[address] = (life, accept)

    def unlisten(self, life: Life, port: int) -> None:
        known = self._listeners.get((life.name, port))
        if known is not None and known[0] is life:
            del self._listeners[life.name, port]

    def connect(self, life: Life, address: Address, made: Callable[[End | OSError], None]) -> None:
        """Calls `made` in the process with the new end, or why there is none; never while the way is cut."""
        life.effect()
        self.timeline.after(self.hop(life.name, address[0]), self._arrive, life, address, made)

    def _arrive(self, life: Life, address: Address, made: Callable[[End | OSError], None]) -> None:
        if life.dead:
            return
        if not (self.passes(life.name, address[0]) and self.passes(address[0], life.name)):
            self.timeline.after(self.rng.uniform(*RETRANSMIT_S), self._arrive, life, address, made)
            return
        known = self._listeners.get(address)
        back_s = self.hop(address[0], life.name)
        if known is None or known[0].dead:
            refused = ConnectionRefusedError(errno.ECONNREFUSED, os.strerror(errno.ECONNREFUSED))
            self.timeline.after(back_s, life.run, made, refused)
            return
        peer_life, accept = known
        mine, theirs = End(self, life, address[0]), End(self, peer_life, life.name)
        mine.other, theirs.other = theirs, mine
        self._ends[mine] = self._ends[theirs] = None
        peer_life.run(accept, theirs)
        self.timeline.after(back_s, life.run, made, mine)

    def forget(self, end: End) -> None:
        """An end that is closed; it is looked at no more once nothing is on its way from it."""
        self.timeline.after(5.0, self._drop, end)

    def _drop(self, end: End) -> None:
        self._ends.pop(end, None)

    def gone(self, life: Life, *, power: bool) -> None:
        """Handles a dead process. Its machine closes its connections, unless it has lost power."""
        for end in [end for end in self._ends if end.life is life]:
            if power:
                end.lose_what_is_on_its_way(self.rng)
            elif not end.closed:
                end._put(FIN)
            end.closed = True
            self.forget(end)

    def power_back(self, name: str) -> None:
        """Turns a machine on again. Traffic that waited for it arrives, and is refused."""
        self.off.discard(name)
        self._go_on(lambda end: end.peer == name)

    def clear(self) -> None:
        """Forgets everything: the run is over."""
        self._ends.clear()
        self._listeners.clear()

    # ---------------------------------------------------------------- asyncio's side
    def serve(self, loop: NodeLoop, factory: Callable[[], asyncio.Protocol], address: Address) -> SimServer:
        server = SimServer(self, loop.life, address[1])

        def accept(end: End) -> None:
            SimTransport(loop, end, factory())

        self.listen(loop.life, address[1], accept)
        return server

    async def dial(self, loop: NodeLoop, factory: Callable[[], asyncio.Protocol], address: Address) -> Any:
        future: asyncio.Future[End] = loop.create_future()

        def made(found: End | OSError) -> None:
            if future.done():
                if isinstance(found, End):
                    found.abort()
            elif isinstance(found, End):
                future.set_result(found)
            else:
                future.set_exception(found)

        self.connect(loop.life, address, made)
        end = await future
        protocol = factory()
        transport = SimTransport(loop, end, protocol)
        await asyncio.sleep(0)  # so that it hears of its connection before anybody uses it
        return transport, protocol


class SimServer:
    """As much of asyncio.Server as is used."""

    def __init__(self, network: SimNetwork, life: Life, port: int) -> None:
        self._network, self._life, self._port = network, life, port
        self.sockets = [self]

    def getsockname(self) -> Address:
        return (self._life.name, self._port)

    def close(self) -> None:
        self._network.unlisten(self._life, self._port)

    async def wait_closed(self) -> None:
        return None


class SimTransport(asyncio.Transport):
    """An End under an asyncio protocol."""

    def __init__(self, loop: NodeLoop, end: End, protocol: asyncio.Protocol) -> None:
        super().__init__()
        self._loop, self._end, self._protocol = loop, end, protocol
        self._high, self._low = 64 * 1024, 16 * 1024
        self._paused = False
        self._closing = False
        end.on_change = self._readable
        end.on_drain = self._drained
        self._reading = False
        loop.call_soon(self._begin)

    def _begin(self) -> None:
        self._protocol.connection_made(self)
        self._readable()

    def _readable(self) -> None:
        if not self._reading and not self._closing:
            self._reading = True
            self._loop.call_soon(self._read)

    def _read(self) -> None:
        self._reading = False
        end = self._end
        if self._closing:
            return
        if end.inbox:
            received = b"".join(end.inbox)
            end.inbox.clear()
            self._protocol.data_received(received)
        if self._closing:
            return
        if end.broken is not None:
            self._end_with(end.broken)
        elif end.finished:
            self._end_with(None)

    def _end_with(self, error: Exception | None) -> None:
        self._closing = True
        self._end.close()
        self._loop.call_soon(self._protocol.connection_lost, error)

    def write(self, data: Any) -> None:
        if self._closing:
            return
        try:
            self._end.send(bytes(data))
        except OSError as error:
            self._end_with(error)
            return
        if not self._paused and self._end.way_bytes > self._high:
            self._paused = True
            self._protocol.pause_writing()

    def writelines(self, list_of_data: Any) -> None:
        self.write(b"".join(list_of_data))

    def _drained(self) -> None:
        if self._paused and self._end.way_bytes <= self._low:
            self._paused = False
            self._loop.call_soon(self._protocol.resume_writing)

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        self._high = high if high is not None else self._high
        self._low = low if low is not None else self._high // 4

    def get_write_buffer_size(self) -> int:
        return max(0, self._end.way_bytes - self._high)

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        return default

    def is_closing(self) -> bool:
        return self._closing

    def close(self) -> None:
        if not self._closing:
            self._end_with(None)

    def abort(self) -> None:
        if not self._closing:
            self._closing = True
            self._end.abort()
            self._loop.call_soon(self._protocol.connection_lost, None)

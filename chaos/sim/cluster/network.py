"""Simulates TCP connections between processes, including their faults.

In each direction of a connection, bytes arrive in order and at most once. There is no ordering between connections. The
following faults can occur:

- A delay increases the latency of a link.
- A cut holds back the bytes of a link until it is healed.
- Packet loss delays a chunk and everything behind it, as a retransmission does.
- A reset reaches the two ends at different times, so bytes of an old connection can arrive after a new one is open.
- A machine that loses power falls silent without closing its connections.

The network carries Raft connections (`asyncio_transport.py`), snapshot transfers (`sockets.py`) and forwarded requests
(`streams.py`).
"""

import asyncio
import errno
import os
import random
from collections import deque
from collections.abc import Callable
from typing import Any, Final, NamedTuple

from lastgood_server.chaos.sim.cluster.asyncio_transport import SimServer, SimTransport
from lastgood_server.chaos.sim.cluster.clock import Timeline
from lastgood_server.chaos.sim.cluster.life import Life
from lastgood_server.chaos.sim.cluster.loop import NodeLoop

RETRANSMIT_S: Final = (0.2, 0.4)  # the range of the additional delay of a lost chunk
RESUME_DELAY_S: Final = (0.0, 0.15)  # the range of the time until traffic resumes after a cut
LATE_RESET_DELAY_S: Final = (0.3, 0.5)
LOSS_PROBABILITY_MAX: Final = 0.9  # below 1, so that a retransmission eventually succeeds
CLOSED_END_LINGER_S: Final = 5.0

FIN: Final = bytearray()  # marks the end of a stream, and is compared by identity
Address = tuple[str, int]  # (node name, port)


class End:
    """One end of a connection, like a socket in the kernel. Its process is notified of input through `on_change`."""

    def __init__(self, network: SimNetwork, life: Life, peer: str) -> None:
        self.network = network
        self.life = life
        self.peer = peer
        self.remote_end: End = self  # a placeholder until the connection is established
        self.inbox: deque[bytes | bytearray] = deque()
        self.finished = False  # whether the end of the stream has arrived
        self.broken: OSError | None = None  # set once the connection has been reset
        self.closed = False
        self.on_change: Callable[[], None] = lambda: None
        self.on_drain: Callable[[], None] | None = None
        self._in_flight: deque[tuple[float, bytes | bytearray]] = deque()  # outgoing (arrival time, chunk)
        self._last_arrival_s = 0.0
        self._is_delivery_scheduled = False
        self.in_flight_bytes = 0

    def send(self, data: bytes) -> None:
        """Queues data for the remote end. Raises OSError if the connection was reset or closed."""
        # `life` is the simulated process. `effect` is a point at which a scheduled crash can kill it.
        self.life.effect()
        if self.broken is not None:
            raise self.broken
        if self.closed:
            raise BrokenPipeError(errno.EPIPE, os.strerror(errno.EPIPE))
        self._enqueue(data)

    def _enqueue(self, data: bytes | bytearray) -> None:
        arrival_s = max(
            self._last_arrival_s, self.network.timeline.now + self.network.draw_latency_s(self.life.name, self.peer)
        )
        self._last_arrival_s = arrival_s
        self._in_flight.append((arrival_s, data))
        self.in_flight_bytes += len(data)
        self.schedule_delivery()

    def schedule_delivery(self) -> None:
        if self._in_flight and not self._is_delivery_scheduled and self.network.is_reachable(self.life.name, self.peer):
            self._is_delivery_scheduled = True
            timeline = self.network.timeline
            arrival_s, _ = self._in_flight[0]
            timeline.after(max(0.0, arrival_s - timeline.now), self._deliver)

    def _deliver(self) -> None:
        """Delivers every chunk whose arrival time has come. A dead or closed receiver responds with a reset."""
        self._is_delivery_scheduled = False
        in_flight = self._in_flight
        remote_end = self.remote_end
        now = self.network.timeline.now
        if not self.network.is_reachable(self.life.name, self.peer):
            return
        while in_flight and in_flight[0][0] <= now:
            _, data = in_flight.popleft()
            self.in_flight_bytes -= len(data)
            if remote_end.life.dead or remote_end.closed:
                if data is not FIN:
                    self.network.send_reset(remote_end, self)
            elif data is FIN:
                remote_end.finished = True
                remote_end.life.run(remote_end._notify)
            else:
                remote_end.inbox.append(data)
                remote_end.life.run(remote_end._notify)
        if self.on_drain is not None and not self.life.dead:
            self.life.run(self.on_drain)
        self.schedule_delivery()

    def _notify(self) -> None:
        if not self.closed:
            self.on_change()

    def close(self) -> None:
        """Closes the connection gracefully: the remote end receives all sent bytes, and then the end of the stream."""
        if not self.closed:
            self.closed = True
            if self.broken is None and not self.life.dead:
                self._enqueue(FIN)
            self.network.forget_later(self)

    def abort(self) -> None:
        """Sends a reset. Bytes in flight may still arrive before it."""
        if not self.closed:
            self.closed = True
            self.network.send_reset(self, self.remote_end)
            self.network.forget_later(self)

    def receive_reset(self) -> None:
        """Marks the connection as reset and discards unread input. It must run in the process of this end."""
        if self.broken is None and not self.closed:
            self.broken = ConnectionResetError(errno.ECONNRESET, os.strerror(errno.ECONNRESET))
            self.inbox.clear()
            self._notify()

    def drop_unsent_data(self, rng: random.Random) -> None:
        """Drops a random number of the newest chunks, which had not left the machine when it lost power."""
        for _ in range(rng.randint(0, len(self._in_flight))):
            _, data = self._in_flight.pop()
            self.in_flight_bytes -= len(data)


class _Listener(NamedTuple):
    life: Life
    accept: Callable[[End], None]


class SimNetwork:
    """Manages the listeners and connections of all nodes, and the faults of the links between them."""

    def __init__(self, timeline: Timeline, rng: random.Random, hop_s: tuple[float, float]) -> None:
        self.timeline = timeline
        self.rng = rng
        self.hop_s = hop_s  # the range of the normal one-way latency
        self.off: set[str] = set()  # machines without power
        self._listeners: dict[Address, _Listener] = {}
        self._ends: dict[End, None] = {}  # an ordered set, which keeps runs deterministic
        self._cuts: set[tuple[str, str]] = set()
        self._delays: dict[tuple[str, str], tuple[float, float]] = {}
        self._loss_probabilities: dict[tuple[str, str], float] = {}

    # ---------------------------------------------------------------- faults
    def is_reachable(self, source: str, target: str) -> bool:
        is_cut = self._cuts and (source, target) in self._cuts
        return not is_cut and target not in self.off

    def draw_latency_s(self, source: str, target: str) -> float:
        """Returns a random latency for the next chunk, including any retransmissions."""
        low_s, high_s = self._delays.get((source, target), self.hop_s) if self._delays else self.hop_s
        seconds = low_s + (high_s - low_s) * self.rng.random()
        loss_probability = self._loss_probabilities.get((source, target)) if self._loss_probabilities else None
        while loss_probability is not None and self.rng.random() < loss_probability:
            seconds += self.rng.uniform(*RETRANSMIT_S)
        return seconds

    def cut(self, source: str, target: str) -> None:
        """Blocks traffic from source to target. Bytes in flight wait."""
        self._cuts.add((source, target))

    def mend(self, source: str, target: str) -> None:
        """Ends the cut from source to target, if there is one."""
        if (source, target) in self._cuts:
            self._cuts.discard((source, target))
            self._resume_delivery(lambda end: end.life.name == source and end.peer == target)

    def heal(self) -> None:
        """Removes all cuts, delays and packet loss."""
        self._cuts.clear()
        self._delays.clear()
        self._loss_probabilities.clear()
        self._resume_delivery(lambda end: True)

    def delay(self, source: str, target: str, seconds: tuple[float, float]) -> None:
        self._delays[source, target] = seconds

    def lose(self, source: str, target: str, probability: float) -> None:
        """Sets the probability that a chunk from source to target is lost and must be retransmitted."""
        self._loss_probabilities[source, target] = min(probability, LOSS_PROBABILITY_MAX)

    def reset(self, a: str, b: str) -> None:
        """Resets all connections between nodes `a` and `b`. The two ends notice this at different times."""
        for end in list(self._ends):
            if end.life.name == a and end.peer == b and not end.closed:
                first, second = (end, end.remote_end) if self.rng.random() < 0.5 else (end.remote_end, end)
                first.life.after(self.rng.uniform(0.0, 0.05), first.receive_reset)
                delay_range_s = LATE_RESET_DELAY_S if self.rng.random() < 0.6 else (0.0, 0.2)
                second.life.after(self.rng.uniform(*delay_range_s), second.receive_reset)

    def _resume_delivery(self, is_affected: Callable[[End], bool]) -> None:
        for end in list(self._ends):
            if is_affected(end):
                self.timeline.after(self.rng.uniform(*RESUME_DELAY_S), end.schedule_delivery)

    def send_reset(self, source: End, target: End) -> None:
        """Sends a reset, which is lost if the link is cut. More data for the closed end triggers another one."""
        if target.closed or target.broken is not None or target.life.dead:
            return
        if self.is_reachable(source.life.name, target.life.name):
            self.timeline.after(
                self.draw_latency_s(source.life.name, target.life.name), target.life.run, target.receive_reset
            )

    # ---------------------------------------------------------------- connections
    def listen(self, life: Life, port: int, accept: Callable[[End], None]) -> None:
        address = (life.name, port)
        listener = self._listeners.get(address)
        if listener is not None and not listener.life.dead:
            raise OSError(errno.EADDRINUSE, os.strerror(errno.EADDRINUSE))
        self._listeners[address] = _Listener(life, accept)

    def unlisten(self, life: Life, port: int) -> None:
        listener = self._listeners.get((life.name, port))
        if listener is not None and listener.life is life:
            del self._listeners[life.name, port]

    def connect(self, life: Life, address: Address, on_result: Callable[[End | OSError], None]) -> None:
        """Connects to an address, and calls `on_result` in the process with the new end or an error.

        The attempt is retried for as long as the link is cut.
        """
        life.effect()
        host, _ = address
        self.timeline.after(self.draw_latency_s(life.name, host), self._on_connect_arrival, life, address, on_result)

    def _on_connect_arrival(self, life: Life, address: Address, on_result: Callable[[End | OSError], None]) -> None:
        if life.dead:
            return
        host, _ = address
        if not (self.is_reachable(life.name, host) and self.is_reachable(host, life.name)):
            self.timeline.after(self.rng.uniform(*RETRANSMIT_S), self._on_connect_arrival, life, address, on_result)
            return
        listener = self._listeners.get(address)
        return_latency_s = self.draw_latency_s(host, life.name)
        if listener is None or listener.life.dead:
            error = ConnectionRefusedError(errno.ECONNREFUSED, os.strerror(errno.ECONNREFUSED))
            self.timeline.after(return_latency_s, life.run, on_result, error)
            return
        client_end = End(self, life, host)
        server_end = End(self, listener.life, life.name)
        client_end.remote_end = server_end
        server_end.remote_end = client_end
        self._ends[client_end] = None
        self._ends[server_end] = None
        listener.life.run(listener.accept, server_end)
        self.timeline.after(return_latency_s, life.run, on_result, client_end)

    def forget_later(self, end: End) -> None:
        """Stops tracking a closed end, after its data in flight has had time to arrive."""
        self.timeline.after(CLOSED_END_LINGER_S, self._forget, end)

    def _forget(self, end: End) -> None:
        self._ends.pop(end, None)

    def gone(self, life: Life, *, power: bool) -> None:
        """Handles a dead process. Its machine closes its connections, unless it has lost power."""
        for end in [end for end in self._ends if end.life is life]:
            if power:
                end.drop_unsent_data(self.rng)
            elif not end.closed:
                end._enqueue(FIN)
            end.closed = True
            self.forget_later(end)

    def power_back(self, name: str) -> None:
        """Turns a machine on again. Traffic that waited for it arrives, and is refused."""
        self.off.discard(name)
        self._resume_delivery(lambda end: end.peer == name)

    def clear(self) -> None:
        """Discards all connections and listeners at the end of a run."""
        self._ends.clear()
        self._listeners.clear()

    # ---------------------------------------------------------------- asyncio support
    def serve(self, loop: NodeLoop, factory: Callable[[], asyncio.Protocol], address: Address) -> SimServer:
        """Implements the event loop's `create_server`."""
        _, port = address
        server = SimServer(self, loop.life, port)

        def accept(end: End) -> None:
            SimTransport(loop, end, factory())

        self.listen(loop.life, port, accept)
        return server

    async def dial(self, loop: NodeLoop, factory: Callable[[], asyncio.Protocol], address: Address) -> Any:
        """Implements the event loop's `create_connection`."""
        future: asyncio.Future[End] = loop.create_future()

        def on_result(end_or_error: End | OSError) -> None:
            if future.done():
                if isinstance(end_or_error, End):
                    end_or_error.abort()
            elif isinstance(end_or_error, End):
                future.set_result(end_or_error)
            else:
                future.set_exception(end_or_error)

        self.connect(loop.life, address, on_result)
        end = await future
        protocol = factory()
        transport = SimTransport(loop, end, protocol)
        await asyncio.sleep(0)  # lets `connection_made` run before the caller uses the protocol
        return transport, protocol

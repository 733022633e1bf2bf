"""The proxy process: TCP links between nodes that can be cut, slowed and reset. Run by `proxied.Fabric`.

    python -m lastgood_server.chaos.network.proxy

The process reads one JSON request per line from stdin, responds on stdout, and exits when stdin is closed.

A *link* is a listening port through which one node dials one listener (raft, bulk or http) of another node. A *flow* is
all traffic from one node to another for one listener, regardless of which node dialled. Rules apply to flows.

While a flow is cut, its data and connection closes are buffered. They arrive in order after the heal, as TCP would
deliver them after retransmission. While either direction is cut, new connections are refused, because no handshake
could complete. A proxy cannot reproduce packet loss, reordering or the back-off of retransmission timers.
"""

import asyncio
import json
import socket
import struct
import sys
from collections import deque
from typing import Any

from lastgood_server.chaos.network.dialers import dialer_of

QUEUED_BYTES_MAX = 1 << 20  # above this, the proxy stops reading, so that the sender experiences backpressure
LINGER_RESET = struct.pack("ii", 1, 0)  # SO_LINGER: close with RST
HOST = "127.0.0.1"
ANY_NODE = "*"  # the dialer of a link that all nodes share


class ProxyFlow:
    """The rules and statistics of the traffic from `src` to `dst` for one listener."""

    def __init__(self, src: str, dst: str, listener: str) -> None:
        self.src = src
        self.dst = dst
        self.listener = listener
        self.cut = False
        self.delay_s = 0.0
        self.rate = 0  # bytes per second; 0 means no limit
        self.cut_after: int | None = None  # the bytes that remain until both directions are cut
        self.triggered_cuts = 0
        self.sent_bytes = 0
        self.pipes: set[Pipe] = set()
        self.longest_silence_s = 0.0  # the longest time without a byte from `src` since `reset_silence`
        self._last_arrival_at: float | None = None
        self._tokens = 0.0
        self._tokens_refilled_at = 0.0

    def is_unrestricted(self) -> bool:
        """Returns whether bytes can be forwarded as soon as they arrive."""
        return not (self.cut or self.delay_s or self.rate or self.cut_after is not None)

    def record_arrival(self, now: float) -> None:
        if self._last_arrival_at is not None:
            self.longest_silence_s = max(self.longest_silence_s, now - self._last_arrival_at)
        self._last_arrival_at = now

    def reset_silence(self) -> None:
        self.longest_silence_s = 0.0
        self._last_arrival_at = None

    def allowance(self, now: float) -> int:
        """Returns how many bytes the rate limit allows now. The token bucket holds 50 ms of traffic."""
        burst = max(4096.0, self.rate * 0.05)
        self._tokens = min(burst, self._tokens + (now - self._tokens_refilled_at) * self.rate)
        self._tokens_refilled_at = now
        return int(self._tokens)

    def spend(self, count: int, delivered_bytes: int) -> None:
        """Charges `count` bytes to the rate limit. Only `delivered_bytes` of them still had a receiver."""
        self.sent_bytes += delivered_bytes
        self._tokens -= count

    def flush(self) -> None:
        for pipe in tuple(self.pipes):
            pipe.flush()


class Pipe:
    """One direction of one connection, with the received bytes that may not be forwarded yet."""

    def __init__(self, network: ProxyNetwork, flow: ProxyFlow, source: Endpoint, sink: Endpoint) -> None:
        self._network = network
        self._flow = flow
        self._source = source
        self._sink = sink
        self._queue: deque[tuple[float, bytes]] = deque()  # (due time, chunk)
        self._queued_bytes = 0
        self._close_kind: str | None = None  # "eof" or "lost"
        self._timer: asyncio.TimerHandle | None = None
        flow.pipes.add(self)

    def feed(self, chunk: bytes) -> None:
        self._flow.record_arrival(self._network.loop.time())
        if not self._queue and self._flow.is_unrestricted():
            self._flow.sent_bytes += self._sink.send(chunk)
            return
        self._queue.append((self._network.loop.time() + self._flow.delay_s, chunk))
        self._queued_bytes += len(chunk)
        if self._queued_bytes > QUEUED_BYTES_MAX:
            self._source.set_paused("queue", True)
        self.flush()

    def end(self, close_kind: str) -> None:
        """Records that the source has stopped sending (`eof`) or has disconnected (`lost`).

        The close is forwarded once the queue is empty and the flow is not cut.
        """
        self._close_kind = "lost" if "lost" in (close_kind, self._close_kind) else close_kind
        self.flush()

    def flush(self) -> None:
        """Forwards as much as the rules allow, and sets a timer if the rest is only delayed or rate-limited."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        flow = self._flow
        now = self._network.loop.time()
        while self._queue and not flow.cut:
            due_at, chunk = self._queue[0]
            if due_at > now:
                self._timer = self._network.loop.call_at(due_at, self.flush)
                return
            count = len(chunk)
            if flow.rate:
                count = min(count, flow.allowance(now))
                if count < min(len(chunk), 1024):
                    self._timer = self._network.loop.call_later(1024 / flow.rate, self.flush)
                    return
            if flow.cut_after is not None:
                count = min(count, flow.cut_after)
            self._forward(due_at, chunk, count)
        if self._queued_bytes <= QUEUED_BYTES_MAX // 2:
            self._source.set_paused("queue", False)
        if not self._queue and self._close_kind and not flow.cut:
            flow.pipes.discard(self)
            self._sink.finish(self._close_kind)

    def _forward(self, due_at: float, chunk: bytes, count: int) -> None:
        """Sends the first `count` bytes of the chunk at the head of the queue."""
        flow = self._flow
        self._queue.popleft()
        if count < len(chunk):
            self._queue.appendleft((due_at, chunk[count:]))
        self._queued_bytes -= count
        delivered_bytes = self._sink.send(chunk[:count]) if count else 0
        flow.spend(count, delivered_bytes)
        if flow.cut_after is not None:
            flow.cut_after -= count
            if flow.cut_after <= 0:
                self._network.trigger_cut(flow)


class Endpoint(asyncio.Protocol):
    """The proxy's socket to either the dialer or the target of a proxied connection."""

    def __init__(self, link: ProxyLink) -> None:
        self._link = link
        self.transport: asyncio.Transport | None = None
        self.pipe: Pipe | None = None  # forwards the bytes that this side receives
        self.peer: Endpoint | None = None
        self._early_chunks: list[bytes] = []
        self._pause_reasons: set[str] = set()
        self._close_kind: str | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = transport  # type: ignore[assignment]
        sock = transport.get_extra_info("socket")
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._link.endpoints.add(self)

    def join(self, peer: Endpoint, pipe: Pipe) -> None:
        """Starts forwarding to `peer` through `pipe`, beginning with everything that has already arrived."""
        self.peer = peer
        self.pipe = pipe
        for chunk in self._early_chunks:
            pipe.feed(chunk)
        self._early_chunks.clear()
        if self._close_kind:
            pipe.end(self._close_kind)

    def data_received(self, data: bytes) -> None:
        if self.pipe is not None:
            self.pipe.feed(data)
        else:
            self._early_chunks.append(data)

    def eof_received(self) -> bool:
        self._close_kind = self._close_kind or "eof"
        if self.pipe is not None:
            self.pipe.end("eof")
        return True  # keeps the other direction open

    def connection_lost(self, error: Exception | None) -> None:
        self._close_kind = "lost"
        self._link.endpoints.discard(self)
        if self.pipe is not None:
            self.pipe.end("lost")
        if self.peer is not None:
            self.peer.set_paused("sink", False)

    def pause_writing(self) -> None:
        if self.peer is not None:
            self.peer.set_paused("sink", True)

    def resume_writing(self) -> None:
        if self.peer is not None:
            self.peer.set_paused("sink", False)

    def set_paused(self, reason: str, paused: bool) -> None:
        """Adds or removes a reason to pause reading. Reading resumes when no reason remains."""
        was_paused = bool(self._pause_reasons)
        if paused:
            self._pause_reasons.add(reason)
        else:
            self._pause_reasons.discard(reason)
        if self.transport is None or self.transport.is_closing() or bool(self._pause_reasons) == was_paused:
            return
        if self._pause_reasons:
            self.transport.pause_reading()
        else:
            self.transport.resume_reading()

    def send(self, chunk: bytes) -> int:
        """Returns the number of bytes sent: 0 if the connection is closed."""
        if self.transport is None or self.transport.is_closing():
            return 0
        self.transport.write(chunk)
        return len(chunk)

    def finish(self, close_kind: str) -> None:
        """Half-closes the connection if the source sent EOF, or closes it if the source disconnected."""
        if self.transport is None or self.transport.is_closing():
            return
        if close_kind == "eof":
            if self.transport.can_write_eof():
                self.transport.write_eof()
        else:
            self.transport.close()

    def reset(self) -> None:
        if self.transport is not None:
            sock = self.transport.get_extra_info("socket")
            if sock is not None:
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, LINGER_RESET)
            self.transport.abort()


class ProxyLink:
    """The port through which the node `dialer` connects to `listener` of the node `target`."""

    def __init__(
        self, network: ProxyNetwork, dialer: str, target: str, listener: str, fd: int, address: tuple[str, int]
    ) -> None:
        self._network = network
        self.dialer = dialer
        self.target = target
        self.listener = listener
        self._address = address
        self._reserved_socket = socket.socket(fileno=fd)  # stays bound, to keep the port while the link is cut
        self._reserved_socket.setblocking(False)
        self._forward_flow = network.flow(dialer, target, listener)
        self._return_flow = network.flow(target, dialer, listener)
        self.endpoints: set[Endpoint] = set()
        self._server: asyncio.Server | None = None
        self._tasks: set[asyncio.Task[None]] = set()

    async def update_listener(self) -> None:
        """Starts listening if neither direction is cut, and stops listening otherwise."""
        should_listen = not (self._forward_flow.cut or self._return_flow.cut)
        if should_listen and self._server is None:
            # Accepted connections inherit this option, so they do not prevent the port from listening again later.
            self._reserved_socket.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            self._server = await self._network.loop.create_server(self._accept, sock=self._reserved_socket.dup())
        elif not should_listen and self._server is not None:
            server = self._server
            self._server = None
            server.close()
            # On Linux, this makes the socket refuse connections but leaves it bound to the port.
            self._reserved_socket.shutdown(socket.SHUT_RDWR)
            self._reserved_socket.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 0)

    def _accept(self) -> Endpoint:
        dialer_end = Endpoint(self)
        task = self._network.loop.create_task(self._connect(dialer_end))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return dialer_end

    async def _connect(self, dialer_end: Endpoint) -> None:
        forward_flow = self._forward_flow
        return_flow = self._return_flow
        if self.dialer == ANY_NODE:
            while dialer_end.transport is None:
                await asyncio.sleep(0)
            _, source_port = dialer_end.transport.get_extra_info("peername") or ("", 0)
            _, link_port = self._reserved_socket.getsockname()
            data_directories = dict(self._network.data_directories)
            dialer = await asyncio.to_thread(dialer_of, source_port, link_port, data_directories) or ANY_NODE
            forward_flow = self._network.flow(dialer, self.target, self.listener)
            return_flow = self._network.flow(self.target, dialer, self.listener)
            if forward_flow.cut or return_flow.cut:
                dialer_end.reset()
                return
        try:
            _, target_end = await self._network.loop.create_connection(lambda: Endpoint(self), *self._address)
        except OSError:
            dialer_end.reset()
            return
        dialer_end.join(target_end, Pipe(self._network, forward_flow, dialer_end, target_end))
        target_end.join(dialer_end, Pipe(self._network, return_flow, target_end, dialer_end))

    def reset(self) -> None:
        for endpoint in tuple(self.endpoints):
            endpoint.reset()


class ProxyNetwork:
    """All links of one cluster."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.loop = loop
        self._flows: dict[tuple[str, str, str], ProxyFlow] = {}
        self._links: list[ProxyLink] = []
        self.data_directories: dict[str, str] = {}  # by node ID, to identify the dialer of a shared link
        self._tasks: set[asyncio.Task[None]] = set()

    def flow(self, src: str, dst: str, listener: str) -> ProxyFlow:
        key = (src, dst, listener)
        if key not in self._flows:
            self._flows[key] = ProxyFlow(*key)
        return self._flows[key]

    async def handle(self, request: dict[str, Any]) -> dict[str, Any]:
        """Executes one control request, and returns the response."""
        for spec in request.get("links", ()):
            if spec["dialer"] == ANY_NODE:
                self.data_directories[spec["target"]] = spec["data"]
            if spec["fd"] is None:
                spec["fd"] = socket.create_server((HOST, spec["port"])).detach()
            link = ProxyLink(self, spec["dialer"], spec["target"], spec["listener"], spec["fd"], tuple(spec["address"]))
            self._links.append(link)
            await link.update_listener()
        for rule in request.get("rules", ()):
            self._apply_rule(self.flow(rule.pop("src"), rule.pop("dst"), rule.pop("listener")), rule)
        if "rules" in request:
            await self._update_listeners()
        for dialer, target, listener in request.get("reset", ()):
            for link in self._links:
                if (link.dialer, link.target, link.listener) == (dialer, target, listener):
                    link.reset()
        for src, dst, listener in request.get("forget", ()):
            self.flow(src, dst, listener).reset_silence()
        # The columns are those of `proxied.FlowStats`.
        flows = [
            [*key, flow.sent_bytes, flow.triggered_cuts, flow.cut, flow.longest_silence_s]
            for key, flow in self._flows.items()
        ]
        return {"flows": flows} if request.get("flows") else {}

    def trigger_cut(self, flow: ProxyFlow) -> None:
        """Cuts both directions, because the flow has forwarded exactly the bytes that `cut_after` allowed."""
        flow.cut_after = None
        flow.triggered_cuts += 1
        opposite = self.flow(flow.dst, flow.src, flow.listener)
        flow.cut = opposite.cut = True
        task = self.loop.create_task(self._update_listeners())
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    def _apply_rule(self, flow: ProxyFlow, rule: dict[str, Any]) -> None:
        flow.cut = bool(rule.get("cut", flow.cut))
        flow.delay_s = float(rule.get("delay_ms", flow.delay_s * 1000)) / 1000
        flow.rate = int(rule.get("rate", flow.rate))
        flow.cut_after = rule.get("cut_after", flow.cut_after)
        flow.flush()

    async def _update_listeners(self) -> None:
        for link in self._links:
            await link.update_listener()


async def serve() -> None:
    """Serves requests until stdin is closed, so that the proxy does not outlive its parent."""
    loop = asyncio.get_running_loop()
    reader = asyncio.StreamReader(limit=1 << 22)
    await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(reader), sys.stdin)
    network = ProxyNetwork(loop)
    while line := await reader.readline():
        try:
            response = await network.handle(json.loads(line))
        except Exception as error:
            # The parent raises the error. A crash of the proxy would be mistaken for a network fault.
            response = {"error": f"{type(error).__name__}: {error}"}
        sys.stdout.write(json.dumps(response) + "\n")
        sys.stdout.flush()


if __name__ == "__main__":
    import uvloop

    uvloop.run(serve())

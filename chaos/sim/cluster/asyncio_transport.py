"""Adapts the connections of the simulated network to the server and transport interfaces of asyncio.

A `Life` is one simulated process (life.py), and an `End` is one end of a connection (network.py).
"""

import asyncio
from typing import TYPE_CHECKING, Any

from lastgood_server.chaos.sim.cluster.life import Life
from lastgood_server.chaos.sim.cluster.loop import NodeLoop

if TYPE_CHECKING:
    from lastgood_server.chaos.sim.cluster.network import Address, End, SimNetwork


class SimServer:
    """Implements the part of `asyncio.Server` that the product uses."""

    def __init__(self, network: SimNetwork, life: Life, port: int) -> None:
        self._network = network
        self._life = life
        self._port = port
        self.sockets = [self]  # It acts as its own socket, for `getsockname`.

    def getsockname(self) -> Address:
        return (self._life.name, self._port)

    def close(self) -> None:
        self._network.unlisten(self._life, self._port)

    async def wait_closed(self) -> None:
        return None


class SimTransport(asyncio.Transport):
    """Connects an asyncio protocol to one end of a simulated connection."""

    def __init__(self, loop: NodeLoop, end: End, protocol: asyncio.Protocol) -> None:
        super().__init__()
        self._loop = loop
        self._end = end
        self._protocol = protocol
        self._high_water_bytes = 64 * 1024
        self._low_water_bytes = 16 * 1024
        self._is_writing_paused = False
        self._closing = False
        end.on_change = self._schedule_read
        end.on_drain = self._on_drain
        self._is_read_scheduled = False
        loop.call_soon(self._start_protocol)

    def _start_protocol(self) -> None:
        self._protocol.connection_made(self)
        self._schedule_read()

    def _schedule_read(self) -> None:
        if not self._is_read_scheduled and not self._closing:
            self._is_read_scheduled = True
            self._loop.call_soon(self._read)

    def _read(self) -> None:
        self._is_read_scheduled = False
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
            self._close_with(end.broken)
        elif end.finished:
            self._close_with(None)

    def _close_with(self, error: Exception | None) -> None:
        self._closing = True
        self._end.close()
        self._loop.call_soon(self._protocol.connection_lost, error)

    def write(self, data: Any) -> None:
        if self._closing:
            return
        try:
            self._end.send(bytes(data))
        except OSError as error:
            self._close_with(error)
            return
        if not self._is_writing_paused and self._end.in_flight_bytes > self._high_water_bytes:
            self._is_writing_paused = True
            self._protocol.pause_writing()

    def writelines(self, list_of_data: Any) -> None:
        self.write(b"".join(list_of_data))

    def _on_drain(self) -> None:
        if self._is_writing_paused and self._end.in_flight_bytes <= self._low_water_bytes:
            self._is_writing_paused = False
            self._loop.call_soon(self._protocol.resume_writing)

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        self._high_water_bytes = high if high is not None else self._high_water_bytes
        self._low_water_bytes = low if low is not None else self._high_water_bytes // 4

    def get_write_buffer_size(self) -> int:
        return max(0, self._end.in_flight_bytes - self._high_water_bytes)

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        return default

    def is_closing(self) -> bool:
        return self._closing

    def close(self) -> None:
        if not self._closing:
            self._close_with(None)

    def abort(self) -> None:
        if not self._closing:
            self._closing = True
            self._end.abort()
            self._loop.call_soon(self._protocol.connection_lost, None)

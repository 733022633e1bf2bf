"""An Ethernet switch in user space that delays, reorders, duplicates, drops or throttles frames between TAP devices.

    python -m lastgood_server.chaos.machines.tapswitch SEED n1 n2 n3

It creates the devices t-n1, t-n2 and so on, reads one JSON request per line from stdin, and responds on stdout.

A request is {"rules": [[src, dst, rule], …]} or {"owners": [[MAC address, node], …]}. A rule has the keys "delay_ms",
"jitter_ms", "keeps_order", "loss", "duplicate", "reorder", "rate" and "cut", and replaces the link's previous rule
completely. The random numbers are seeded, but a run is not reproducible, because packet timing varies. The switch
replaces netem, which many kernels lack.
"""

import asyncio
import fcntl
import json
import os
import random
import struct
import sys
from collections import defaultdict, deque
from typing import Any, Final

TUNSETIFF: Final = 0x400454CA
IFF_TAP: Final = 2
IFF_NO_PI: Final = 0x1000
FRAME_BYTES_MAX: Final = 65_536
FRAMES_PER_TICK: Final = 64
BACKLOG_S_MAX: Final = 0.4  # a rate-limited link with a longer backlog drops packets, as a real queue would


def open_tap(name: str) -> int:
    """Creates a TAP device in the current network namespace, and returns its file descriptor. Raises OSError."""
    fd = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK | os.O_CLOEXEC)
    try:
        fcntl.ioctl(fd, TUNSETIFF, struct.pack("16sH22x", name.encode(), IFF_TAP | IFF_NO_PI))
    except OSError:
        os.close(fd)
        raise
    return fd


class Switch:
    """Forwards frames by their destination MAC address, and drops those for unregistered addresses."""

    def __init__(self, names: list[str], seed: int, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._rng = random.Random(f"switch/{seed}")
        self._fds = {name: open_tap(f"t-{name}") for name in names}
        self._node_by_mac: dict[bytes, str] = {}
        self._rules: dict[tuple[str, str], dict[str, float]] = {}
        self._busy_until: dict[tuple[str, str], float] = {}
        self._ordered_frames: dict[tuple[str, str], deque[bytes]] = defaultdict(deque)
        self.frame_count = 0
        self.dropped_count = 0
        for name, fd in self._fds.items():
            loop.add_reader(fd, self._on_readable, name, fd)

    def set_rule(self, src: str, dst: str, rule: dict[str, float]) -> None:
        self._rules[src, dst] = rule

    def register_address(self, address: str, name: str) -> None:
        """Routes frames for this MAC address to the device of the node `name`."""
        self._node_by_mac[bytes.fromhex(address.replace(":", ""))] = name

    def _on_readable(self, name: str, fd: int) -> None:
        for _ in range(FRAMES_PER_TICK):
            try:
                frame = os.read(fd, FRAME_BYTES_MAX)
            except OSError:  # no frame is waiting, or the device is down
                return
            destination_mac = frame[:6]
            target = self._node_by_mac.get(destination_mac)
            if target is not None and target != name:
                self._forward(name, target, frame)

    def _forward(self, src: str, dst: str, frame: bytes) -> None:
        rule = self._rules.get((src, dst), {})
        rng = self._rng
        self.frame_count += 1
        if rule.get("cut") or rng.random() < rule.get("loss", 0.0):
            self.dropped_count += 1
            return
        delay_s = (rule.get("delay_ms", 0.0) + (2 * rng.random() - 1) * rule.get("jitter_ms", 0.0)) / 1000
        if rng.random() < rule.get("reorder", 0.0):
            delay_s = 0.0  # the frame overtakes the delayed ones
        if rate := rule.get("rate", 0.0):
            now = self._loop.time()
            start = max(now, self._busy_until.get((src, dst), 0.0))
            if start - now > BACKLOG_S_MAX:
                self.dropped_count += 1
                return
            self._busy_until[src, dst] = start + len(frame) / rate
            delay_s += start - now + len(frame) / rate
        copies = 2 if rng.random() < rule.get("duplicate", 0.0) else 1
        for _ in range(copies):
            if rule.get("keeps_order"):
                self._ordered_frames[src, dst].append(frame)
                self._loop.call_later(max(0.0, delay_s), self._send_oldest, src, dst)
            elif delay_s > 0:
                self._loop.call_later(delay_s, self._send, dst, frame)
            else:
                self._send(dst, frame)

    def _send_oldest(self, src: str, dst: str) -> None:
        self._send(dst, self._ordered_frames[src, dst].popleft())

    def _send(self, dst: str, frame: bytes) -> None:
        try:
            os.write(self._fds[dst], frame)
        except OSError:  # the queue is full or the device is down, so the frame is lost, as on a real network
            self.dropped_count += 1


def handle(switch: Switch, request: dict[str, Any]) -> dict[str, Any]:
    """Executes one request from the control pipe, and returns the switch's counters."""
    for address, name in request.get("owners", ()):
        switch.register_address(address, name)
    for src, dst, rule in request.get("rules", ()):
        switch.set_rule(src, dst, rule)
    return {"frames": switch.frame_count, "lost": switch.dropped_count}


async def serve(seed: int, names: list[str]) -> None:
    """Serves requests until stdin is closed, so that the switch does not outlive its parent."""
    loop = asyncio.get_running_loop()
    switch = Switch(names, seed, loop)
    reader = asyncio.StreamReader(limit=1 << 20)
    await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(reader), sys.stdin)
    while line := await reader.readline():
        try:
            response = handle(switch, json.loads(line))
        except Exception as error:
            # The parent raises the error. A crash of the switch would be mistaken for a network fault.
            response = {"error": f"{type(error).__name__}: {error}"}
        sys.stdout.write(json.dumps(response) + "\n")
        sys.stdout.flush()


if __name__ == "__main__":
    import uvloop

    uvloop.run(serve(int(sys.argv[1]), sys.argv[2:]))

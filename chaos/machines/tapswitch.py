"""A switch in user space: Ethernet frames between TAP devices, delayed, reordered, doubled, lost or slowed.

    python -m lastgood_server.chaos.machines.tapswitch SEED n1 n2 n3

Makes the devices t-n1 … and answers one JSON line a request on stdin.

A request is {"rules": [[src, dst, {"delay_ms", "jitter_ms", "loss", "duplicate", "reorder", "rate", "cut"}], …]}; a
pair has only what its last rule names. Seeded, but packets come when they come: chance is repeatable, a run is not.
It needs no netem, which many kernels lack.
"""

from __future__ import annotations

import asyncio
import fcntl
import json
import os
import random
import struct
import sys
from typing import Any, Final

TUNSETIFF: Final = 0x400454CA
IFF_TAP: Final = 2
IFF_NO_PI: Final = 0x1000
FRAME_BYTES_MAX: Final = 65_536
FRAMES_A_TICK: Final = 64
BACKLOG_S_MAX: Final = 0.4  # of a slow link; further packets are dropped, as in a real queue


def open_tap(name: str) -> int:
    """A TAP device of this name in the present network namespace. Raises OSError."""
    fd = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK | os.O_CLOEXEC)
    try:
        fcntl.ioctl(fd, TUNSETIFF, struct.pack("16sH22x", name.encode(), IFF_TAP | IFF_NO_PI))
    except OSError:
        os.close(fd)
        raise
    return fd


class Switch:
    """Frames go by destination address, which is learned from where it sent from; unknown ones go nowhere."""

    def __init__(self, names: list[str], seed: int, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._rng = random.Random(f"switch/{seed}")
        self._fds = {name: open_tap(f"t-{name}") for name in names}
        self._owner: dict[bytes, str] = {}
        self._rules: dict[tuple[str, str], dict[str, float]] = {}
        self._free_at: dict[tuple[str, str], float] = {}
        self.frames = self.lost = 0
        for name, fd in self._fds.items():
            loop.add_reader(fd, self._readable, name, fd)

    def set(self, src: str, dst: str, rule: dict[str, float]) -> None:
        self._rules[src, dst] = rule

    def owns(self, address: str, name: str) -> None:
        """Frames to this address go to the device of `name`."""
        self._owner[bytes.fromhex(address.replace(":", ""))] = name

    def _readable(self, name: str, fd: int) -> None:
        for _ in range(FRAMES_A_TICK):
            try:
                frame = os.read(fd, FRAME_BYTES_MAX)
            except OSError:  # nothing more, or the device is down
                return
            target = self._owner.get(frame[:6])
            if target is not None and target != name:
                self._pass(name, target, frame)

    def _pass(self, src: str, dst: str, frame: bytes) -> None:
        rule, rng = self._rules.get((src, dst), {}), self._rng
        self.frames += 1
        if rule.get("cut") or rng.random() < rule.get("loss", 0.0):
            self.lost += 1
            return
        wait = (rule.get("delay_ms", 0.0) + (2 * rng.random() - 1) * rule.get("jitter_ms", 0.0)) / 1000
        if rng.random() < rule.get("reorder", 0.0):
            wait = 0.0
        if rate := rule.get("rate", 0.0):
            now = self._loop.time()
            start = max(now, self._free_at.get((src, dst), 0.0))
            if start - now > BACKLOG_S_MAX:
                self.lost += 1
                return
            self._free_at[src, dst] = start + len(frame) / rate
            wait += start - now + len(frame) / rate
        for _ in range(2 if rng.random() < rule.get("duplicate", 0.0) else 1):
            if wait > 0:
                self._loop.call_later(wait, self._send, dst, frame)
            else:
                self._send(dst, frame)

    def _send(self, dst: str, frame: bytes) -> None:
        try:
            os.write(self._fds[dst], frame)
        except OSError:  # its queue is full or the device is down: lost, as on any wire
            self.lost += 1


def handle(switch: Switch, request: dict[str, Any]) -> dict[str, Any]:
    """One request of the control pipe."""
    for address, name in request.get("owners", ()):
        switch.owns(address, name)
    for src, dst, rule in request.get("rules", ()):
        switch.set(src, dst, rule)
    return {"frames": switch.frames, "lost": switch.lost}


async def serve(seed: int, names: list[str]) -> None:
    """Until stdin ends, so that no switch outlives the one who made it."""
    loop = asyncio.get_running_loop()
    switch = Switch(names, seed, loop)
    reader = asyncio.StreamReader(limit=1 << 20)
    await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(reader), sys.stdin)
    while line := await reader.readline():
        try:
            answer = handle(switch, json.loads(line))
        except Exception as error:
            # The parent raises it; a switch that dies would look like a fault of the network.
            answer = {"error": f"{type(error).__name__}: {error}"}
        sys.stdout.write(json.dumps(answer) + "\n")
        sys.stdout.flush()


if __name__ == "__main__":
    import uvloop

    uvloop.run(serve(int(sys.argv[1]), sys.argv[2:]))

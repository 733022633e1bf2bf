"""Applies logs and reports the effects of each entry. It runs with the current code and with the latest release:

python -m tests.compat.replay < logs > effects
"""

import sys
from typing import Any

import msgspec

from lastgood_server.node.log.levels import LEVEL
from lastgood_server.node.state.audit import Auditor
from tests.unit.node.rig import Rig


class Replay(Rig):
    """A state machine that records the effects of each entry: its results, its events, and the digest of an audit."""

    def __init__(self) -> None:
        super().__init__(level=1)
        self.effects: list[list[Any]] = []
        self.machine.on_event(self._note)
        self.machine.audit_with(Auditor(lambda task: task(), lambda task: task(), lambda _, digest: self._note(digest)))

    def _note(self, effect: object) -> None:
        self.effects[-1].append(msgspec.msgpack.decode(msgspec.msgpack.encode(effect)))

    def apply_raw(self, raw: bytes, steps: list[int] | None = None) -> list[Any]:
        self.effects.append([])
        outcomes = super().apply_raw(raw, steps)
        for outcome in outcomes:
            self._note(outcome)
        return outcomes


def replayed(log: list[bytes]) -> list[list[Any]]:
    machine = Replay()
    for raw in log:
        machine.apply_raw(raw)
    return machine.effects


if __name__ == "__main__":
    logs = msgspec.msgpack.decode(sys.stdin.buffer.read())
    sys.stdout.buffer.write(msgspec.msgpack.encode((LEVEL, [replayed(log) for log in logs])))

"""Records random logs, with the results, events and digests of each entry, in `effects.msgpack.xz`."""

import lzma
import random
from pathlib import Path
from typing import Final

import msgspec

from lastgood_server.node.log import commands as ops
from lastgood_server.node.log.levels import LEVEL, Build
from tests.compat.idle_log import IdleLog
from tests.compat.random_log import RandomLog
from tests.compat.replay import Replay

EFFECTS_FILE: Final = "effects.msgpack.xz"
LOG_COUNT: Final = 6


class CompressibleRandom(random.Random):
    def randbytes(self, n: int) -> bytes:
        return (super().randbytes(16) * (n // 16 + 1))[:n]


def recall_that_drops_a_snapshot() -> Replay:
    """The older state for a rollback to a time pushes the snapshot of an earlier such rollback out of its ring."""
    replay = Replay()
    replay.apply(ops.RaiseLevel(Build(3, "0.3.0")))
    replay.apply(ops.CreateSpaceOp("a", policy={"ring": 1}), *[ops.Tx("a", [(0, memoryview(b"new"))])] * 2)
    for _ in range(2):
        replay.apply(ops.BulkSnapshotOp("", 1))
        replay.apply(ops.DeleteSpaceOp("a"), ops.RestoreSpaceOp("a"))
    replay.apply(ops.RecallSpacesOp(3, [ops.RollbackTargetState(1, 2, 1, 3, [(0, memoryview(b"old"))])]), ops.Audit())
    return replay


def record_effects(record: Path) -> None:
    replays = {"recall": recall_that_drops_a_snapshot()}
    for seed in range(LOG_COUNT):
        random_log, idle_log = RandomLog(seed, LEVEL), IdleLog(seed, LEVEL)
        random_log.rng = idle_log.rng = CompressibleRandom(seed)
        replays |= {f"random {seed}": random_log.fill(200), f"idle {seed}": idle_log.fill(300)}
    logs = {name: list(zip(replay.raws, replay.effects, strict=True)) for name, replay in replays.items()}
    (record / EFFECTS_FILE).write_bytes(lzma.compress(msgspec.msgpack.encode(logs)))

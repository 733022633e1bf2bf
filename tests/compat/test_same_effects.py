"""At each released feature level since 3, each entry has the same results, events and digests as with that release.

Otherwise nodes diverge during a rolling upgrade, or when they replay their journals after it. After a change of apply,
try more logs than the test suite has time for: `LOGS=1000 pytest tests/compat/test_same_effects.py`.
"""

import os
import subprocess
import sys
from pathlib import Path
from typing import Final

import msgspec
import pytest

from lastgood_server.node.log import commands as ops
from lastgood_server.node.log.levels import SNAPSHOT_ORIGINS, Build
from tests.compat.idle_log import IdleLog
from tests.compat.random_log import RandomLog
from tests.compat.releases import LEVELS, environ_of, releases_since
from tests.compat.replay import Replay
from tests.tiers import slow_except_ends

LOGS: Final = int(os.environ.get("LOGS", "6"))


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


@pytest.mark.timeout(480 + 3 * LOGS)
@pytest.mark.parametrize("release", slow_except_ends(releases_since("0.3.0")))
def test_entries_have_the_same_effects_as_with_the_release(release: str) -> None:
    level = LEVELS[release]
    today = {seed: RandomLog(seed, level).fill(200) for seed in range(LOGS)} | {
        "recall": recall_that_drops_a_snapshot()
    }
    if level >= SNAPSHOT_ORIGINS:
        today |= {f"idle {seed}": IdleLog(seed, level).fill(300) for seed in range(LOGS)}
    done = subprocess.run(
        [sys.executable, "-m", "tests.compat.replay"],
        input=msgspec.msgpack.encode([replay.raws for replay in today.values()]),
        stdout=subprocess.PIPE,
        cwd=Path(__file__).parents[2],
        env=os.environ | environ_of(release),
        check=True,
    )
    its_level, released = msgspec.msgpack.decode(done.stdout)
    assert its_level == level, "the release's code has not run"
    for (log, replay), effects in zip(today.items(), released, strict=True):
        for index, (raw, now, then) in enumerate(zip(replay.raws, replay.effects, effects, strict=True), 1):
            assert now == then, (log, index, ops.decode_command(raw))

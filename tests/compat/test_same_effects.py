"""At each released feature level since 3, each entry has the same results, events and digests as with that release.

Otherwise nodes diverge during a rolling upgrade, or when they replay their journals after it. After a change of apply,
try more logs than the test suite has time for: `LOGS=1000 pytest tests/compat/test_same_effects.py`.
"""

import lzma
import os
import subprocess
import sys
from pathlib import Path
from typing import Final

import msgspec
import pytest

from lastgood_server.node.log import commands as ops
from tests.compat.idle_log import IdleLog
from tests.compat.random_log import RandomLog
from tests.compat.record_effects import EFFECTS_FILE, recall_that_drops_a_snapshot
from tests.compat.releases import LAST, LEVELS, RECORDS, environ_of, releases_since
from tests.compat.replay import replayed
from tests.tiers import slow_except

LOGS: Final = int(os.environ.get("LOGS", "6"))


@pytest.mark.parametrize("release", slow_except(["0.3.0"], releases_since("0.3.0")))
def test_recorded_entries_have_the_same_effects(release: str) -> None:
    logs = msgspec.msgpack.decode(lzma.decompress((RECORDS[release] / EFFECTS_FILE).read_bytes()))
    assert logs
    for log, entries in logs.items():
        effects = replayed([raw for raw, _ in entries])
        for index, ((raw, then), now) in enumerate(zip(entries, effects, strict=True), 1):
            assert now == then, (log, index, ops.decode_command(raw))


@pytest.mark.timeout(480 + 3 * LOGS)
def test_new_logs_have_the_same_effects_as_with_the_latest_release() -> None:
    level = LEVELS[LAST]
    today = {seed: RandomLog(seed, level).fill(200) for seed in range(LOGS)} | {
        "recall": recall_that_drops_a_snapshot()
    }
    today |= {f"idle {seed}": IdleLog(seed, level).fill(300) for seed in range(LOGS)}
    done = subprocess.run(
        [sys.executable, "-m", "tests.compat.replay"],
        input=msgspec.msgpack.encode([replay.raws for replay in today.values()]),
        stdout=subprocess.PIPE,
        cwd=Path(__file__).parents[2],
        env=os.environ | environ_of(LAST),
        check=True,
    )
    its_level, released = msgspec.msgpack.decode(done.stdout)
    assert its_level == level, "the release's code has not run"
    for (log, replay), effects in zip(today.items(), released, strict=True):
        for index, (raw, now, then) in enumerate(zip(replay.raws, replay.effects, effects, strict=True), 1):
            assert now == then, (log, index, ops.decode_command(raw))

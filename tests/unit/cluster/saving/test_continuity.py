"""A state continues every earlier state of its log, and no state of a log from which it has diverged.

After a change of apply, try more logs: `LOGS=200 pytest tests/unit/cluster/saving/test_continuity.py`.
"""

import os
from dataclasses import replace
from itertools import combinations
from random import Random

import pytest

from lastgood_server.cluster.saving.continuity import Continuity, compare_states
from lastgood_server.node.log import commands as ops
from lastgood_server.node.state.image import CLOCK, FrozenState
from lastgood_server.node.tables import log_clock
from lastgood_server.node.tables.rows import RowsImage
from tests.compat.random_log import RandomLog
from tests.unit.node.rig import Rig

LOGS = int(os.environ.get("LOGS", "2"))
CLOCK_STEPS_MS = (0, 0, 1, 7, -3, 400, -400, 1_000, -5_000, 3_600_000, -3_600_000)


def freeze(rig: Rig) -> FrozenState:
    while rig.machine.prepare_freeze(whole=True):
        pass
    return rig.machine.freeze(whole=True)


def without_clock(state: FrozenState) -> FrozenState:
    return replace(state, tables={**state.tables, CLOCK.name: RowsImage({})})


def write(name: str) -> ops.Tx:
    return ops.Tx(name, [(0, memoryview(b"data"))])


def put_key(key: str, value: bytes = b"value") -> ops.KvOp:
    return ops.KvOp([ops.KvStep("set", key, value)])


def play(rig: Rig, *operations: ops.LogOperation, step_ms: int = 1_100) -> Rig:
    for operation in operations:
        rig.now_ms += step_ms
        rig.apply(operation)
    return rig


def disk_image() -> Rig:
    return play(Rig(), ops.CreateSpaceOp("stock"), ops.CreateSpaceOp("other"), write("stock"), put_key("limit"))


@pytest.mark.parametrize("level", [9, 10])
@pytest.mark.parametrize("seed", range(LOGS))
def test_state_continues_all_earlier_states_of_a_random_log_with_steps_of_the_clock(seed, level):
    log = RandomLog(seed, level)
    log.fill(0)
    log.replay.clock_ahead_ms = 1 << 40
    states = []
    for _ in range(30):
        for _ in range(log.rng.choice((1, 1, 10))):
            log.replay.clock_ahead_ms += log.rng.choice(CLOCK_STEPS_MS)
            log.add(1)
        states.append(freeze(log.replay))
    for saved, current in combinations(states, 2):
        if saved.meta.applied_index < current.meta.applied_index:
            assert compare_states(saved, current) is Continuity.PROVEN
            assert compare_states(saved, without_clock(current)) is Continuity.PLAUSIBLE


def test_identical_writes_at_other_times_do_not_continue_the_saved_ones():
    rng = Random(1)
    for _ in range(60):
        lost_count = rng.randint(1, 6)
        saved = play(disk_image(), *[write("stock")] * lost_count, step_ms=rng.choice((1, 30, 700, 2_000)))
        returned = disk_image()
        returned.clock_ahead_ms += rng.choice((-3_000_000, -2_501, 5_003, 86_400_000))
        play(returned, *[write("stock")] * (lost_count + rng.randint(1, 40)), step_ms=rng.choice((1, 30, 2_000)))
        assert compare_states(freeze(saved), freeze(returned)) is Continuity.BROKEN


@pytest.fixture
def short_clock(monkeypatch):
    monkeypatch.setattr(log_clock, "ROWS_MAX", 8)
    monkeypatch.setattr(log_clock, "ROWS_PER_CHUNK", 4)


def test_state_is_accepted_while_the_rows_of_the_clock_are_evicted(short_clock):
    rig = disk_image()
    saved = freeze(rig)
    verdicts = [compare_states(saved, freeze(play(rig, write("stock"), step_ms=600))) for _ in range(30)]
    assert set(verdicts) == {Continuity.PROVEN, Continuity.PLAUSIBLE}


@pytest.mark.parametrize(
    ("lost", "later"),
    [
        (write("stock"), ops.Tick()),
        (write("stock"), write("stock")),
        (ops.CreateSpaceOp("order-1"), ops.Tick()),
        (ops.CreateSpaceOp("order-1"), ops.CreateSpaceOp("order-1")),
        (ops.DeleteSpaceOp("stock"), ops.Tick()),
        (put_key("new"), ops.Tick()),
        (put_key("limit", b"changed"), put_key("other")),
    ],
)
def test_lost_write_is_noticed_after_the_rows_of_the_clock_are_evicted(short_clock, lost, later):
    saved = freeze(play(disk_image(), lost))
    returned = play(disk_image(), later, *[write("other")] * 20, step_ms=5_000)
    assert returned.machine.registry.clock.row_up_to(saved.meta.applied_index) is None
    assert compare_states(saved, freeze(returned)) is Continuity.BROKEN

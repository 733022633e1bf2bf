"""Tests when checkpoints are due, and that starting one blocks the event loop only briefly, even on a full disk."""

from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest

import lastgood_server.node.state.freeze
import lastgood_server.node.state.freeze_ahead
from lastgood_server.cluster.config import NodeConfig
from lastgood_server.cluster.storage.checkpoint_keeper import (
    CHANGED_SPACES_MAX,
    CheckpointScheduler,
    checkpoint_threshold_bytes,
)
from lastgood_server.node.checkpoint.scrub import ScrubReport, row_steps
from lastgood_server.node.checkpoint.store import CheckpointDiskFull
from lastgood_server.node.log.commands import CreateSpaceOp, Tick, Tx
from tests.unit.node.durable import DurableNode

SPACES = 400
CONFIG = NodeConfig(id="n1", data="/n1")


async def test_checkpoint_retry_after_full_disk_is_prepared_incrementally(
    tmp_path, monkeypatch: pytest.MonkeyPatch
) -> None:
    here = DurableNode(str(tmp_path / "n"), [])
    here.apply(*(CreateSpaceOp(f"s{n}") for n in range(SPACES)), now_ms=1)
    here.apply(*(Tx(f"s{n}", [(0, memoryview(b"x"))]) for n in range(SPACES)), now_ms=2)
    here.checkpoint()
    images: list[int] = []
    image = lastgood_server.node.state.freeze._window_image
    monkeypatch.setattr(
        lastgood_server.node.state.freeze, "_window_image", lambda *rest: images.append(1) or image(*rest)
    )
    monkeypatch.setattr(lastgood_server.node.state.freeze_ahead, "SPACES_AHEAD", 8)

    def full(tables: Any) -> None:
        raise CheckpointDiskFull("full")

    monkeypatch.setattr(here.storage.store, "write", full)
    keeper = CheckpointScheduler.__new__(CheckpointScheduler)
    keeper._machine, keeper.checkpointer = here.machine, here.checkpointer
    monkeypatch.setattr(keeper, "_is_due", lambda: True)
    for attempt in range(3):
        here.apply(Tx("s1", [(0, memoryview(b"y"))]), now_ms=3)
        assert await keeper._prepare()
        images.clear()
        assert here.checkpointer.start()
        assert len(images) <= 16, f"attempt {attempt}"
        here.work()


def test_checkpoint_is_due_when_many_spaces_have_changed() -> None:
    """However few bytes that were: after a crash each of them is looked up again."""
    machine = SimpleNamespace(unsaved_space_count=CHANGED_SPACES_MAX - 1, busy=False, applied_index=9, applied_bytes=9)
    replica = SimpleNamespace(installing=False, is_open=True)
    keeper = CheckpointScheduler(CONFIG, machine, replica, SimpleNamespace(), lambda: 0.0)
    keeper.checkpointer = SimpleNamespace(running=False, base=None, needs_rewrite=False)
    assert not keeper._is_due()
    machine.unsaved_space_count += 1
    assert keeper._is_due()


@pytest.mark.parametrize(
    ("spaces", "journal_mib", "due_mib"),
    [
        (1, 64, 16),
        (1_024, 64, 16),
        (2_048, 64, 32),
        (5_000, 64, 48),
        (30_000, 1_024, 48),
        (5_000, 32, 24),
        (5_000, 8, 16),
    ],
)
def test_checkpoint_threshold_grows_with_changed_spaces_up_to_journal_capacity(spaces, journal_mib, due_mib) -> None:
    assert checkpoint_threshold_bytes(replace(CONFIG, journal_bytes_max=journal_mib << 20), spaces) == due_mib << 20


def test_checkpoint_can_start_between_scrub_steps(tmp_path) -> None:
    here, report = DurableNode(str(tmp_path / "n"), []), ScrubReport()
    here.apply(CreateSpaceOp("room"), Tx("room", [(0, memoryview(b"x"))]), now_ms=1)
    here.checkpoint()
    for step in row_steps(here.checkpointer, report, report.damages.append):
        here.apply(Tick(), now_ms=1)
        assert not here.checkpointer.start()
        step.finish(step.read_data())
        assert here.checkpointer.start()
        here.work()
    assert report.rows and not report.damages

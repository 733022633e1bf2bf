"""Tests the marker file that keeps a restarted node from using an invalid state."""

from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock, PropertyMock

from lastgood_server.cluster.storage.lost_state import DIVERGED, StateReplacer, invalid_reason
from lastgood_server.wal.disk import RealDisk
from tests.unit.cluster.consensus.solo import Solo


def test_cleanup_after_earlier_loss_keeps_marker_of_later_loss(tmp_path: Path) -> None:
    jobs: list[Callable[[], object]] = []
    replica: Any = SimpleNamespace(
        core=SimpleNamespace(),
        state_invalid=False,
        applied_index=5,
        on_state_fetched=None,
        discard_and_fetch_state=lambda: None,
    )
    lost = StateReplacer(
        replica=replica,
        metrics=SimpleNamespace(add=lambda name: None),  # type: ignore[arg-type]
        disk=RealDisk(),
        folder=str(tmp_path),
        submit=jobs.append,
        at_start=None,
    )
    lost.lose(DIVERGED, "first")
    replica.on_state_fetched()  # the clean-up waits for a worker
    lost.lose(DIVERGED, "second")
    for job in jobs:
        job()
    assert invalid_reason(RealDisk(), str(tmp_path)) == "second"
    replica.on_state_fetched()
    jobs[-1]()
    assert invalid_reason(RealDisk(), str(tmp_path)) is None


def test_corruption_during_apply_writes_the_marker(tmp_path: Path) -> None:
    solo = Solo()
    replica = Mock(core=solo.core, discard_and_fetch_state=Mock(wraps=solo.core.installer.discard_and_fetch_state))
    type(replica).state_invalid = PropertyMock(side_effect=lambda: solo.core.state_invalid)
    lost = StateReplacer(
        replica=replica, metrics=Mock(), disk=RealDisk(), folder=str(tmp_path), submit=Mock(), at_start=None
    )
    lost.on_lost = Mock()

    solo.core.on_corrupt_state(Exception("corrupt undo record"))

    assert invalid_reason(RealDisk(), str(tmp_path)) == "corrupt undo record"
    lost.on_lost.assert_called_once()
    replica.discard_and_fetch_state.assert_called_once()
    assert solo.core.state_invalid
    assert len(solo.fetches) == 1

"""Copies in a simulated cluster end when their fault does, and nothing stays pinned."""

from __future__ import annotations

import pytest

from lastgood_server.chaos.sim.cluster.copies import FAULTS, RULE, run_copy
from lastgood_server.cluster.transfer.fetcher import Fetcher
from lastgood_server.cluster.transfer.pins import CheckpointPins


@pytest.mark.parametrize("fault", FAULTS)
def test_a_copy_makes_progress_or_says_why_not_and_holds_nothing(fault: str) -> None:
    assert run_copy(1, fault) == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fault", "owner", "method", "missed"),
    [("lost_receiver", CheckpointPins, "sweep", "no state"), ("overtaking_log", Fetcher, "_check_needed", "given up")],
)
def test_the_check_sees_a_broken_rule(monkeypatch, fault: str, owner: type, method: str, missed: str) -> None:
    monkeypatch.setattr("lastgood_server.chaos.sim.cluster.copies.LIMIT_S", 4.0)
    monkeypatch.setattr(owner, method, lambda *_: None)
    ((_, rule, text),) = run_copy(1, fault)
    assert rule == RULE and missed in text

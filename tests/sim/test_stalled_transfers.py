"""A stalled snapshot transfer reports its cause, pins no resources, and finishes when the fault ends."""

import pytest

from lastgood_server.chaos.sim.cluster.stalled_transfers import FAULTS, RULE, run_stalled_transfer
from lastgood_server.cluster.transfer.fetcher import Fetcher
from lastgood_server.cluster.transfer.pins import CheckpointPins


@pytest.mark.parametrize("fault", FAULTS)
def test_stalled_transfer_reports_reason_and_releases_pins(fault: str) -> None:
    assert run_stalled_transfer(1, fault) == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fault", "owner", "method", "missed"),
    [("lost_receiver", CheckpointPins, "sweep", "no state"), ("overtaking_log", Fetcher, "_check_needed", "given up")],
)
def test_leaked_pin_or_needless_transfer_is_detected(
    monkeypatch, fault: str, owner: type, method: str, missed: str
) -> None:
    monkeypatch.setattr("lastgood_server.chaos.sim.cluster.stalled_transfers.STEP_TIMEOUT_S", 4.0)
    monkeypatch.setattr(owner, method, lambda *_: None)
    ((_, rule, text),) = run_stalled_transfer(1, fault)
    assert rule == RULE and missed in text

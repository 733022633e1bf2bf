"""Stalls of the event loop are measured, and logged at a limited rate."""

from types import SimpleNamespace

import pytest

from lastgood_server.cluster.telemetry import stalls
from lastgood_server.cluster.telemetry.stalls import WARNING_INTERVAL_S, StallMonitor


@pytest.fixture
def warnings(monkeypatch):
    lines = []
    log = SimpleNamespace(warning=lambda event, count, longest_ms: lines.append((event, count, longest_ms)))
    monkeypatch.setattr(stalls, "log", log)
    return lines


def test_lag_is_the_time_beyond_the_interval(warnings):
    lags_s = []
    monitor = StallMonitor(lags_s.append, 100.0)
    for now_s in (101.0, 102.125, 103.0):
        monitor.record_run(1.0, now_s)
    assert (lags_s, warnings) == ([0.0, 0.125, 0.0], [])


def test_first_stall_is_logged_immediately_and_the_following_ones_together(warnings):
    monitor = StallMonitor(lambda lag_s: None, 0.0)
    for now_s in (1.5, 4.5, 6.0):
        monitor.record_run(1.0, now_s)
    assert warnings == [("loop.stalled", 1, 500)]
    for intervals in (1, 2):
        monitor.record_run(WARNING_INTERVAL_S, 6.0 + intervals * WARNING_INTERVAL_S)
        assert warnings == [("loop.stalled", 1, 500), ("loop.stalled", 2, 2000)]

"""The reported rate covers the last two seconds, even immediately after a pause."""

import pytest

from lastgood_server.cluster.transfer.rate_meter import WINDOW_S, RateMeter

RATE = 1_000_000


class Clock:
    def __init__(self):
        self.at = 100.0

    def __call__(self):
        return self.at


def go(clock, meter, total, seconds, *, rate=RATE, every_s=0.1):
    """Bytes come evenly; returns the total and the rates that were shown."""
    shown = []
    for _ in range(round(seconds / every_s)):
        clock.at += every_s
        total += int(rate * every_s)
        if rate:
            meter.record_total(total)
        shown.append(meter.rate(total))
    return total, shown


@pytest.mark.parametrize("every_s", [0.01, 0.1, 0.7])
def test_steady_rate_is_measured_accurately(every_s):
    clock = Clock()
    meter = RateMeter(clock)
    meter.record_total(0)
    _, shown = go(clock, meter, 0, 10, every_s=every_s)
    assert shown[-1] == pytest.approx(RATE, rel=0.03)
    assert max(shown) <= 1.1 * RATE


def test_rate_does_not_spike_after_a_pause():
    clock = Clock()
    meter = RateMeter(clock)
    meter.record_total(0)
    total, _ = go(clock, meter, 0, 5)
    total, shown = go(clock, meter, total, 20, rate=0)
    assert shown == sorted(shown, reverse=True) and shown[round(WINDOW_S * 10) + 1] == 0
    _, shown = go(clock, meter, total, 5)
    assert shown == sorted(shown) or max(shown) <= 1.03 * RATE
    assert shown[0] < 0.2 * RATE and shown[-1] == pytest.approx(RATE, rel=0.03)


def test_bytes_before_a_restart_do_not_count_towards_the_rate():
    clock = Clock()
    meter = RateMeter(clock)
    meter.record_total(0)
    clock.at += 1
    meter.restart(500 * RATE)
    _, shown = go(clock, meter, 500 * RATE, 1)
    assert max(shown) <= 1.1 * RATE

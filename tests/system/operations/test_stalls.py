"""A node reports the stalls of its event loop."""

import time

import pytest

from tests.system.contract_client import get
from tests.waiting import until

pytestmark = pytest.mark.cluster


def test_paused_node_logs_a_stall_and_counts_it(started):
    cluster = started()
    cluster.pause("n1")
    time.sleep(0.5)
    cluster.resume("n1")
    until(lambda: '"event":"loop.stalled"' in (cluster.folder / "n1" / "node.log").read_text(), "no stall was logged")
    _, exposition = get(f"{cluster.node('n1').http}/metrics")
    samples = dict(line.split() for line in exposition.decode().splitlines() if line.startswith("lastgood_event_loop"))
    short_lag_count = float(samples['lastgood_event_loop_lag_seconds_bucket{le="0.128"}'])
    assert float(samples["lastgood_event_loop_lag_seconds_count"]) > short_lag_count

"""The metrics of a real node report the decisions of the snapshot policy."""

import pytest

import lastgood
from tests.system.users import metric

pytestmark = pytest.mark.cluster
PAGE_BYTES = 4096


def test_snapshots_are_counted_by_kind_and_reason_but_not_during_replay(started):
    cluster = started()
    (url,) = cluster.endpoints
    decisions = [
        ("full", "requested"),
        ("incremental", "requested"),
        ("hybrid", "dirty_ratio"),
        ("hybrid", "lvc_delta"),
    ]

    def counts():
        return [metric(url, f'snapshots_taken_total{{kind="{kind}",reason="{reason}"}}') for kind, reason in decisions]

    assert counts() == [0, 0, 0, 0]
    with lastgood.sync.connect(url) as store:
        room = store.space("room", create=True)
        for pages in (100, 2, 4):
            room.write(0, bytes([pages]) * pages * PAGE_BYTES)
            room.snapshot()
        room.write(0, b"x" * 25 * PAGE_BYTES)
        room.set_policy({"lvc_delta": 1})
        room.write(0, b"y")
    assert counts() == [1, 2, 1, 1]
    assert metric(url, 'snapshot_dirty_ratio_sum{kind="incremental"}') == pytest.approx(0.02 + 0.04)
    assert metric(url, 'snapshot_dirty_ratio_sum{kind="hybrid"}') == pytest.approx(0.25 + 0.01)
    assert metric(url, 'snapshot_dirty_ratio_bucket{kind="hybrid",le="0.15"}') == 1
    cluster.kill("n1")
    cluster.start()
    cluster.wait_ready()
    assert counts() == [0, 0, 0, 0]

"""Tests which followers count as blocked, and whether the leader is stuck or has a successor."""

from types import SimpleNamespace

import pytest

from lastgood_server.cluster.consensus.blockage import DISK_FULL_REFUSALS_MAX, find_blockage
from lastgood_server.cluster.consensus.progress import Progress

TRANSFER_STATES = {"no-space": "waiting", "no-peer": "retrying", "receiving": "running"}


def follower(number, condition):
    peer = Progress(f"n{number}")
    peer.connection_id = None if condition == "down" else 1
    peer.next_index_at_refusal = number
    if condition != "healthy":  # the count remains after a disconnect and during a transfer
        peer.disk_full_refusals = DISK_FULL_REFUSALS_MAX
    if (state := TRANSFER_STATES.get(condition)) is not None:
        peer.follower_status = SimpleNamespace(copy=SimpleNamespace(state=state), copy_is_stuck=state != "running")
    return peer


@pytest.mark.parametrize(
    ("conditions", "blocked_ids", "prevents_commit", "successor_id"),
    [
        ("refusing healthy", "n2", False, None),
        ("refusing receiving", "n2", False, None),
        ("refusing refusing", "n2 n3", True, "n3"),
        ("refusing no-space", "n2 n3", True, "n2"),
        ("refusing no-peer", "n2", True, "n2"),
        ("refusing down", "n2", True, None),
        ("no-space down", "n2", True, None),
        ("no-space no-space", "n2 n3", True, None),
        ("no-peer down", "", False, None),
        ("receiving down", "", False, None),
        ("refusing refusing healthy", "n2 n3", True, None),
        ("refusing refusing healthy healthy", "n2 n3", False, None),
        ("refusing refusing refusing healthy", "n2 n3 n4", True, "n4"),
        ("refusing refusing refusing refusing", "n2 n3 n4 n5", True, "n4"),
        ("refusing refusing refusing down", "n2 n3 n4", True, None),
        ("refusing refusing down healthy", "n2 n3", True, None),
    ],
)
def test_blockage_follows_from_the_conditions_of_the_followers(conditions, blocked_ids, prevents_commit, successor_id):
    followers = [follower(number, condition) for number, condition in enumerate(conditions.split(), 2)]
    blockage = find_blockage(followers, needs_snapshot=lambda peer: peer.follower_status is not None)
    assert blockage.blocked_ids == tuple(blocked_ids.split())
    assert blockage.prevents_commit is prevents_commit
    assert (blockage.successor and blockage.successor.id) == successor_id

"""The `cloud` scenario distinguishes a leader that was deposed from one that had a full disk."""

import pytest

from lastgood_server.chaos.game_day.cloud import find_depositions


@pytest.mark.parametrize(
    ("entries", "expected_times"),
    [
        ("candidate leader follower", ["2"]),
        ("follower candidate follower", []),
        ("leader node.started follower", ["2"]),
        ("leader disk.full follower", []),
        ("leader disk.full follower leader follower", ["4"]),
    ],
)
def test_only_healthy_leaders_count_as_deposed(entries: str, expected_times: list[str]) -> None:
    lines = [
        {"at": str(at), "event": entry} if "." in entry else {"at": str(at), "event": "raft.role", "role": entry}
        for at, entry in enumerate(entries.split())
    ]
    assert find_depositions(lines) == expected_times

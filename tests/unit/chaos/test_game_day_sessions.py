"""The game day's check of sessions reports those that expire early, late or despite the removal of their deadline."""

import math

import pytest

from lastgood_server.chaos.game_day.sessions import Session


@pytest.mark.parametrize(
    ("deadline_at", "exists", "read_at", "expected"),
    [
        (100, True, 99, None),
        (100, False, 100, None),
        (100, False, 99, "session:1 has expired 1.00 s early"),
        (100, True, 105, "session:1 still exists 5.00 s after its deadline"),
        (math.inf, True, 105, None),
        (math.inf, False, 105, "session:1 has expired inf s early"),
    ],
)
def test_read_is_judged_by_the_deadline(deadline_at, exists, read_at, expected):
    session = Session("session:1", deadline_at, deadline_at)
    assert session.violation(exists=exists, started_at=read_at, ended_at=read_at) == expected

"""The verdicts of audits in which the state digests differ."""

from unittest.mock import MagicMock

import pytest

from lastgood_server.cluster.integrity import auditing
from lastgood_server.cluster.integrity.auditing import (
    AGREES,
    DIVERGES,
    OTHERS_DIFFER,
    UNDECIDED,
    audit_interval_s,
    judge_own_state,
)

THREE, FIVE = ("a", "b", "c"), ("a", "b", "c", "d", "e")
X, Y, Z = b"x" * 16, b"y" * 16, b"z" * 16


@pytest.mark.parametrize(
    ("voters", "leader", "digests", "verdict", "right"),
    [
        (THREE, "b", {"a": X}, AGREES, X),
        (THREE, "b", {"a": X, "b": X, "c": X}, AGREES, X),
        (THREE, "b", {"a": X, "b": Y, "c": Y}, DIVERGES, Y),
        (THREE, "a", {"a": X, "b": Y, "c": Y}, DIVERGES, Y),  # a leader that differs is wrong too
        (THREE, "b", {"a": X, "b": X, "c": Y}, OTHERS_DIFFER, X),
        (THREE, "b", {"a": X, "b": Y}, UNDECIDED, None),  # one against one: nobody can tell
        (THREE, "b", {"a": X, "b": Y, "c": Z}, UNDECIDED, None),
        (FIVE, "b", {"a": X, "b": Y, "c": Y}, DIVERGES, Y),  # two of five, but all that were heard and the leader
        (FIVE, "a", {"a": X, "b": Y, "c": Y}, UNDECIDED, None),
        (FIVE, "d", {"a": X, "b": Y, "c": Y}, UNDECIDED, None),
        (FIVE, "b", {"a": X, "b": Y, "c": Y, "d": X}, UNDECIDED, None),
        (THREE, "b", {"l": X, "a": Y, "b": Y}, DIVERGES, Y),  # a learner does not count, and learns
        (THREE, "b", {"a": X, "l": Y, "m": Y}, UNDECIDED, None),
    ],
)
def test_verdict_follows_the_majority_or_the_leader(voters, leader, digests, verdict, right):
    found, expected = judge_own_state(digests, next(iter(digests)), leader, voters, settled=True)
    assert found == verdict
    assert right in (None, expected)


def test_leader_decides_only_after_the_round_is_settled():
    """A leader whose memory has a flipped bit, and who installed from it, speak first."""
    early = {"a": X, "b": Y, "l": Y}
    assert judge_own_state(early, "a", "b", THREE, settled=False)[0] == UNDECIDED
    assert judge_own_state(early | {"c": X}, "a", "b", THREE, settled=False)[0] == OTHERS_DIFFER
    five = frozenset("abcde")
    assert judge_own_state({"a": X, "b": Y, "d": Y}, "a", "b", five, settled=False)[0] == UNDECIDED
    assert judge_own_state({"a": X, "b": Y, "d": Y}, "a", "b", five, settled=True)[0] == DIVERGES


def test_audit_interval_grows_with_the_number_of_changed_spaces():
    assert audit_interval_s(100, 5.0) == 5.0
    assert audit_interval_s(10_000, 5.0) == 50.0


def test_an_old_audit_is_judged_once_and_again_after_a_late_digest(monkeypatch):
    verdicts, now_s = [], [0.0]
    monkeypatch.setattr(
        auditing, "judge_own_state", lambda *args, **how: verdicts.append(judge_own_state(*args, **how)) or verdicts[-1]
    )
    parts = {name: MagicMock() for name in ("machine", "metrics", "feed", "lost_state", "submit", "post", "on_fatal")}
    replica = MagicMock(state_invalid=False, leader="b", **{"core.membership.voters": frozenset(FIVE)})
    node = auditing.AuditCoordinator(
        node_id="a", interval_s=5, bytes_max=1, replica=replica, now=lambda: now_s[0], **parts
    )
    node._on_own_digest(7, X)
    replica.core.on_audit("b", 7, Y)
    now_s[0] += auditing.ROUND_TIMEOUT_S
    for _ in range(3):
        node._settle_old_rounds()
    assert len(verdicts) == 3 and not parts["lost_state"].lose.called
    replica.core.on_audit("c", 7, Y)
    node._settle_old_rounds()
    assert verdicts[-1] == (DIVERGES, Y) and parts["lost_state"].lose.call_count == 1

"""The commands wait for history only while a copy is progressing, and report what is incomplete."""

from itertools import count

import pytest

from lastgood_server.tools.cli.cluster import history_copy, members
from tests.unit.sdk.fake_cluster import Refuse

COMPLETE = {"state": "complete"}


@pytest.fixture
def reports(cluster, monkeypatch):
    """`reports(histories)` makes n2 report these in turn. n1 can be removed unless n2 is copying."""
    monkeypatch.setattr(members, "STATUS_POLL_INTERVAL_S", 0)
    status, new = cluster.op_getCluster(), {"id": "n2", "role": "follower", "reachable": True, "history": None}

    def remove(id, force=False):
        if not force and new["history"] and new["history"]["state"] == "copying":
            raise Refuse("conflict", "the only copy", history_needed_by=["n2"])
        return 204, None

    def install(histories):
        remaining = iter(histories)

        def get_cluster():
            new["history"] = next(remaining, new["history"])
            return status | {"nodes": [new | {"id": "n1", "history": COMPLETE}, new]}

        cluster.op_getCluster, cluster.op_removeMember = get_cluster, remove
        cluster.op_addMember = lambda **member: (201, member | {"role": "voter", "incarnation": "1"})
        return new

    return install


@pytest.fixture
def add(url):
    """The command contacts the new member's URL, so that is the fake cluster's."""
    return "members", "add", "n2", "--raft", "a:1", "--bulk", "a:2", "--http", url, "--wait"


def copying(sizes):
    return ({"state": "copying", "gaps": 1, "copied_bytes": size} for size in sizes)


@pytest.mark.parametrize("is_adding", [True, False])
def test_progressing_copy_is_awaited(run, reports, add, is_adding):
    new = reports([*copying(range(5)), COMPLETE])
    done = run(*add, "1h") if is_adding else run("members", "remove", "n1")
    assert (done.code, new["history"]) == (0, COMPLETE) and "warning" not in done.err


def test_add_succeeds_if_the_copy_outlasts_the_timeout(run, reports, add):
    reports(copying(count()))
    done = run(*add, "0.1")
    assert done.code == 0 and "warning: n2: history is" in done.err


def test_add_keeps_waiting_while_there_is_no_leader(run, cluster, reports, add):
    reports([COMPLETE])
    member = {"id": "n2", "raft": "a:1", "bulk": "a:2", "http": "http://a", "incarnation": "1"}
    cluster.op_addMember = lambda **_: (201, member | {"role": "learner"})
    attempts = count()

    def get_member(**_):
        if next(attempts) < 25:  # more than one call makes within its timeout
            raise Refuse("no_leader", "no leader is known at the moment")
        return member | {"role": "voter"}

    cluster.op_getMember = get_member
    done = run(*add, "1h", "--timeout", "0.5")
    assert done.code == 0 and "n2 is a voter" in done.text


def test_stalled_copy_is_not_awaited(run, reports, add, monkeypatch):
    monkeypatch.setattr(history_copy, "STALL_S", 0.05)
    reports(copying([7]))
    assert run(*add, "1h").code == 0
    assert run("members", "remove", "n1").code == 1
    forced = run("members", "remove", "n1", "--force")
    assert forced.code == 0 and "may be lost" in forced.err


@pytest.mark.parametrize("state", [None, "disabled", "full", "waiting", "unavailable"])
def test_member_that_does_not_copy_is_not_awaited(run, reports, add, state):
    new = reports([state and {"state": state}] * 2 + [COMPLETE])
    added, removed = run(*add, "1h"), run("members", "remove", "n1")
    assert (added.code, removed.code) == (0, 0) and new["history"] != COMPLETE
    assert ("warning" in added.err) == (state not in (None, "disabled")) and "may be lost" in removed.err


def test_force_is_sent_only_if_the_leader_requires_it(run, cluster):
    cluster.op_removeMember = lambda id: (204, None)
    assert run("members", "remove", "n1", "--force").code == 0


def test_status_gives_the_reported_reason_for_short_retention(run, cluster):
    cluster.facts = {"archive_s": 60, "archive_space": "world", "archive_reasons": {"seconds": "disk_full"}}
    cluster.facts["identity"] = "1 0 1 games"
    text = run("status").text
    assert text.count("the disk was nearly full") == 2 and "large share" not in text

"""A restart is not safe while another voter builds an index, whatever that voter knows of the declarations."""

from types import SimpleNamespace

import pytest

from lastgood.api.answers import IndexInfo
from lastgood_server.cluster.service.peers.roster import Roster

READY = [IndexInfo("match:", ["rating", "status"], ready=True)]


def roster_of_leader(indexes_by_member: dict[str, list[IndexInfo]]) -> Roster:
    health = {"voter": True, "reachable": True, "has_recorded_incarnation": True, "match_index": 9}
    health |= {"follower_status": None, "does_not_acknowledge": False, "installing": False}
    peers = [SimpleNamespace(id=member_id, **health) for member_id in ("n2", "n3")]
    return Roster(
        addresses=None,
        config=SimpleNamespace(id="n1"),
        disks=SimpleNamespace(local_disk=SimpleNamespace(full=False)),
        reachability=SimpleNamespace(indexes_of=indexes_by_member.get, are_linked=lambda first, second: True),
        replica=SimpleNamespace(peers=lambda: peers, last_index=9),
        skips=SimpleNamespace(has_halted=lambda member_id: False),
    )


@pytest.mark.parametrize(
    "reported",
    [[IndexInfo("match:", ["rating", "status"], ready=False)], [IndexInfo("match:", ["status"], ready=True)], []],
    ids=["building", "unaware of a field", "just started"],
)
def test_only_the_building_member_may_restart(reported):
    roster = roster_of_leader({"n1": READY, "n2": reported, "n3": READY})
    assert roster.restart_risk("n2") is None
    for member_id in ("n1", "n3"):
        assert "n2 is building the index of 'match:'" in roster.restart_risk(member_id)


def test_failed_build_does_not_block_restarts():
    failed = [IndexInfo("match:", ["rating", "status"], ready=False, error="not enough memory")]
    roster = roster_of_leader({"n1": READY, "n2": failed, "n3": READY})
    assert [roster.restart_risk(member_id) for member_id in ("n1", "n2", "n3")] == [None] * 3

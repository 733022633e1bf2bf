"""History counts as lost only after every member has responded that it lacks it."""

import pytest

from tests.unit.cluster.archive.members import COMPLETE, assert_has_everything

pytestmark = pytest.mark.promise(of="history")


@pytest.mark.parametrize("source_number", [0, 2])
async def test_gap_stays_open_while_its_only_source_is_unreachable(cluster_of, source_number):
    members = cluster_of({"room": 900})
    source = members.all[source_number]
    lagging = source.peers()
    await members.play(3)
    for member in lagging:
        await member.stop()
    await members.play(3, 7)
    for member in lagging:
        member.return_by_transfer()
    await members.play(3)

    source.is_reachable = False
    await members.fill()
    for member in lagging:
        status = member.filler.status()
        assert (status.state, status.lost_gaps) == ("waiting", 0)

    source.is_reachable = True
    assert await members.fill() == COMPLETE
    for member in lagging:
        await assert_has_everything(members, member)

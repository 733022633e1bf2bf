"""The checks of an interrupted snapshot transfer pass a correct outcome and detect each violation."""

import pytest

from lastgood_server.chaos.transfer_cuts.cases import CASES, RESUME_S_MAX, CaseOutcome
from lastgood_server.chaos.transfer_cuts.lag import MIB
from lastgood_server.chaos.transfer_cuts.traffic import TransferTraffic


def findings(*, state="done", resumes=1, twice=MIB, first=0.2, after=95.0, wire_bytes=65 * MIB, client_writes=0):
    row = {"state": state, "resumes": resumes, "resent_bytes": twice, "total_bytes": 64 * MIB}
    traffic = TransferTraffic(wire_bytes, missed_bytes=64 * MIB, client_writes=client_writes)
    outcome = CaseOutcome(CASES["cut-in-50"], row, traffic, first, 50.0, 100.0, after)
    return {finding.name for finding in outcome.findings() if not finding.holds}


@pytest.mark.parametrize(
    ("change", "found"),
    [
        ({}, set()),
        ({"state": "failed"}, {"the transfer ends well"}),
        ({"resumes": 0}, {"the cut was felt"}),
        ({"twice": MIB + 1}, {"little is sent twice"}),
        ({"twice": 2 * MIB, "resumes": 2}, set()),
        ({"twice": 9 * MIB, "resumes": 9}, {"little is sent twice"}),
        ({"wire_bytes": 70 * MIB}, {"transfer traffic"}),
        ({"wire_bytes": 70 * MIB, "client_writes": 500}, set()),
        ({"wire_bytes": 96 * MIB, "client_writes": 500}, {"transfer traffic"}),
        ({"wire_bytes": 0}, {"transfer traffic"}),
        ({"first": None}, {"it goes on soon"}),
        ({"first": RESUME_S_MAX + 1}, {"it goes on soon"}),
        ({"after": 80.0}, {"the rate comes back"}),
        ({"after": None}, {"the rate comes back"}),
    ],
)
def test_each_violation_fails_its_check(change, found):
    assert findings(**change) == found

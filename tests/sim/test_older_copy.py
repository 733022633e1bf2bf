"""No acknowledged write is lost silently when a node boots from an older copy of its disk."""

from typing import Any

import pytest

from lastgood_server.chaos.sim.cluster.older_copy import LOSS_REPORTED, WRITE_SURVIVED, run_older_copy
from lastgood_server.chaos.sim.cluster.patches import Patches
from lastgood_server.wal.entry_index import RunLengthMap
from lastgood_server.wal.journal import RaftJournal
from tests.tiers import slow_after


@pytest.mark.parametrize("seed", slow_after(8, range(100)))
def test_an_acknowledged_write_survives_or_its_loss_is_reported(seed: int) -> None:
    assert run_older_copy(seed) in {WRITE_SURVIVED, LOSS_REPORTED}


@pytest.mark.parametrize("outcome", [WRITE_SURVIVED, LOSS_REPORTED])
def test_both_outcomes_occur(outcome: str) -> None:
    """Nodes that always reported a loss would also pass the previous test."""
    assert any(run_older_copy(seed) == outcome for seed in range(100))


@pytest.mark.parametrize(
    ("owner", "name", "forgetful"),
    [(RaftJournal, "record_commit", lambda self: None), (RunLengthMap, "newest", lambda self, count: ())],
    ids=["what was committed", "in which terms"],
)
def test_journal_that_omits_commits_or_terms_is_detected(owner: type, name: str, forgetful: Any) -> None:
    with Patches() as patches:
        patches.set(owner, name, forgetful)
        assert any("nobody says" in run_older_copy(seed) for seed in range(8))

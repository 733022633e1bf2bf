"""An acknowledged write does not go without a word when a machine boots from an older copy of its disk."""

from __future__ import annotations

from typing import Any

import pytest

from lastgood_server.chaos.sim.cluster.older_copy import THERE, TOLD, run_older_copy
from lastgood_server.chaos.sim.cluster.patches import Patches
from lastgood_server.wal.journal import RaftJournal, Runs
from tests.effort import effort

SEEDS = range(effort(8, 100))


def test_a_lost_write_is_there_or_told_of() -> None:
    """Both happen: nodes that always told of a loss would keep this rule too."""
    seen = set()
    for seed in range(100):
        if seed not in SEEDS and len(seen) == 2:
            break
        seen.add(run_older_copy(seed))
        assert seen <= {THERE, TOLD}, f"seed {seed}"
    assert seen == {THERE, TOLD}


@pytest.mark.parametrize(
    ("owner", "name", "forgetful"),
    [(RaftJournal, "record_commit", lambda self: None), (Runs, "newest", lambda self, count: ())],
    ids=["what was committed", "in which terms"],
)
def test_the_simulation_finds_a_journal_that_forgets(owner: type, name: str, forgetful: Any) -> None:
    with Patches() as patches:
        patches.set(owner, name, forgetful)
        assert any("nobody says" in run_older_copy(seed) for seed in range(8))

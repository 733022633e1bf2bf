"""The simulation detects planted bugs in every layer. These tests cover the quick ones, and `hunt.py` covers all."""

from contextlib import ExitStack

import pytest

from lastgood_server.chaos.sim.cluster.command import SIMULATOR_ERROR, ClusterJob, run_job
from lastgood_server.chaos.sim.cluster.hunt import OUTDATED_PLANT_ERROR
from lastgood_server.chaos.sim.cluster.plants import PLANTS
from tests.tiers import slow_except

SEEDS = range(100)
QUICK = {
    "no-barrier": "1 durable",
    "early-ack": "1 durable",
    "vote-forgotten": "1 one vote",
    "open-gate": "1 one log",
    "own-share": "1 durable",
    "no-fsync": ("10 halt", "1 durable"),
    "old-terms": "1 durable",
    "new-disk-votes": "1 durable",
    "learner-counts": "1 durable",
    "late-configuration": "1 durable",
    "hasty-change": "1 configurations",
    "unknown-refused": "8",
    "commit-before-sync": ("9", "10 halt", "2 equal roots"),
    "cut-early": ("9 damage", "10 halt"),
    "freed-early": "3 slots",
    "written-in-place": ("3 slots", "10 halt", "2 equal roots"),
    "uncounted": ("3 slots", "10 halt", "2 equal roots", "5 snapshots", "6 rollback"),
    "shared-slot": ("6", "5", "3"),
    "undo-twice": "2 equal roots",
    "undo-skips": ("9 damage", "6", "10 halt"),
    "undo-unsynced": ("9 damage", "10 halt"),
    "forgetful": "8 exactly once",
    "stale-epoch": "4 stale epoch",
    "local-clock": ("2", "5"),
    "fork-epoch": "4 epochs",
    "clean-rollback": "6 rollback",
    "torn-tx": "6 all or nothing",
    "split-trade": "6 trades",
    "queue-lost": ("2", "6"),
    "overdue-found": ("2", "4", "6"),
    "token-ignored": "8 locks",
    "heartbeat-ignored": "8 locks",
    "event-dropped": "2 events",
    "own-level": "2 apply",
    "keys-lost": ("2 equal roots", "8"),
    "stage-lost": ("2 equal roots", "2 apply"),
    "timers-lost": ("2 equal roots", "2 apply"),
    "progress-forgotten": "7 transfer",
    "leftovers-dropped": "7 transfer",
    "asked-twice": "7 transfer",
    "unverified-counted": "7 transfer",
    "value-forgotten": ("2", "6 keys"),
    "half-group": ("4 versions", "4 stale epoch", "6 updates"),
    "update-forgotten": ("2 equal roots", "6 updates"),
    "end-forgotten": ("2 equal roots", "6 updates"),
    "passed-by": "6 many",
    "late-write": ("4", "5 snapshots", "6"),
    "table-lost": "2 equal roots",
    "place-lost": "2 equal roots",
    "done-forgotten": "11 all or none",
    "no-vote": "11 all or none",
    "untold": ("11 all or none", "12 order"),
}
HISTORIES = {
    "stands-by-name": "1 one cluster",
    "founds-again": "1 one cluster",
    "join-ignored": "1 one cluster",
    "empty-nodes-elect": "1 one cluster",
    "greater-name-dials": "10 majority",
    "no-vote-for-new-disk": ("10 majority", "10 recovery"),
    "hasty-move": "10 leadership",
    "fixed-dead-time": "10 leadership",
    "overtaken-votes": "10 majority",
}
ARCHIVE = {
    "next-author": "6 old authors",
    "later-state": "6 old times",
    "unknown-unchanged": "6 old",
    "dead-rooms-stay": "6 kept",
    "period-unsynced": "6 kept",
    "hold-forgotten": "6 kept",
    "gaps-stay-empty": "6 kept",
}
RULES = QUICK | HISTORIES | ARCHIVE


@pytest.mark.parametrize("name", sorted(PLANTS))
def test_plant_patches_existing_attributes(name: str) -> None:
    with ExitStack() as stack:
        PLANTS[name].plant(stack)


@pytest.mark.promise(of="detection")
@pytest.mark.parametrize("name", slow_except(["no-barrier", "next-author"], RULES))
def test_planted_bug_violates_expected_rule(name: str) -> None:
    """Tries many seeds, because any change to the product can alter which seed exposes the bug, and how."""
    others = []
    for seed in SEEDS:
        violations = run_job(ClusterJob(seed, PLANTS[name].nodes, name)).violations
        if violations and violations[0][1].startswith(RULES[name]):
            assert not OUTDATED_PLANT_ERROR.search(violations[0][2]), violations[0]
            return
        others += violations[:1]
        assert all(rule != SIMULATOR_ERROR for _, rule, _ in others), others[-1]
    pytest.fail(f"{len(SEEDS)} seeds did not show {name} ({PLANTS[name].description}), but {others}")

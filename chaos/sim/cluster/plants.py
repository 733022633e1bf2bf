"""Bugs planted on purpose, from every layer: each must be found, or the simulation proves nothing.

A plant is a patch of the product that lasts for one run; the product knows nothing of it. `hunt.py` prints which seeds
find it, and as what.
"""

from __future__ import annotations

from typing import Final

from lastgood_server.chaos.sim.cluster import (  # noqa: F401 - they declare their plants
    guards,
    plants_archive,
    plants_consensus,
    plants_fleet,
    plants_history,
    plants_machine,
    plants_many,
    plants_storage,
    plants_transfer,
    plants_updates,
    trades,
)
from lastgood_server.chaos.sim.cluster.planting import (
    BUSY,
    CHANGING,
    COUPS,
    CRASHES,
    DECLARED,
    JOINS,
    LEADERS,
    LOST,
    SHORT,
    STRANDED,
    Plant,
)

PLANTS: Final[dict[str, Plant]] = {
    **DECLARED,
    # Guards of consensus that are taken away
    "vote-forgotten": Plant("term and vote are not journalled", "consensus", guards.votes, COUPS),
    "truncate-on-match": Plant(
        "an append that matches truncates what follows it", "consensus", guards.lazy_truncate, LEADERS
    ),
    "stale-read": Plant("reads are answered without a round to the others", "consensus", guards.read_round, LEADERS),
    "open-gate": Plant(
        "a snapshot is believed before it is here", "consensus", guards.install_gate, STRANDED, sizes=SHORT
    ),
    "own-share": Plant(
        "the leader counts itself before its own disk has the entry", "consensus", guards.self_durable, CRASHES
    ),
    "new-disk-votes": Plant(
        "a node with an empty disk takes part under its old name", "consensus", guards.incarnations, LOST
    ),
    "learner-counts": Plant(
        "a learner counts in majorities", "consensus", guards.learners, JOINS, nodes=4, sizes={**BUSY, **CHANGING}
    ),
    "late-configuration": Plant(
        "a configuration is in force when it is applied, not when it is appended",
        "consensus",
        guards.config_at_once,
        JOINS,
        sizes={**BUSY, **CHANGING},
    ),
    "hasty-change": Plant(
        "a change is appended before the one before it, or an entry of the term, is committed",
        "consensus",
        guards.change_gate,
        JOINS,
        sizes=CHANGING,
    ),
    # Steps over all clusters of a fleet
    "no-vote": Plant(
        "an update is confirmed before the other clusters promised to wait", "fleet", plants_fleet.no_vote, nodes=1
    ),
    "done-forgotten": Plant(
        "clusters don't record which step they did last", "fleet", plants_fleet.done_forgotten, nodes=1
    ),
    "untold": Plant("the lock is taken over, and who had it goes on", "fleet", plants_fleet.untold, nodes=1),
}

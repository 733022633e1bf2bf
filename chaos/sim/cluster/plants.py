"""Lists the planted bugs of all layers. Each must be detected, or a passing simulation would prove nothing.

A plant is a patch that lasts for one run and needs no support from the product. `hunt.py` prints how many seeds it
takes to detect each plant, and which rule it violates.
"""

from typing import Final

from lastgood_server.chaos.sim.cluster import (  # noqa: F401 - importing these registers their plants
    deadlines,
    guards,
    locks,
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
    BUSY_CLIENTS,
    CRASHES,
    DECLARED_PLANTS,
    ELECTION_FAULTS,
    JOIN_FAULTS,
    LEADER_FAULTS,
    LOST_DISKS,
    MEMBER_CHANGES,
    STRANDED_LEADERS,
    Plant,
)
from lastgood_server.chaos.sim.cluster.planting import (
    SHORT as SHORT_JOURNAL,
)

# Each entry is Plant(description, group, patch function, fault weights, sizes=overrides of Scenario fields).
PLANTS: Final[dict[str, Plant]] = {
    **DECLARED_PLANTS,
    # Removed safety checks of the consensus adapter
    "vote-forgotten": Plant(
        "term and vote are not journalled", "consensus", guards.keep_votes_in_memory, ELECTION_FAULTS
    ),
    "truncate-on-match": Plant(
        "an append that matches truncates what follows it", "consensus", guards.truncate_without_conflict, LEADER_FAULTS
    ),
    "stale-read": Plant(
        "reads are answered without a round to the others", "consensus", guards.read_without_quorum, LEADER_FAULTS
    ),
    "open-gate": Plant(
        "a snapshot is believed before it is here",
        "consensus",
        guards.trust_incomplete_snapshot,
        STRANDED_LEADERS,
        sizes=SHORT_JOURNAL,
    ),
    "own-share": Plant(
        "the leader counts itself before its own disk has the entry",
        "consensus",
        guards.count_leader_before_durable,
        CRASHES,
    ),
    "new-disk-votes": Plant(
        "a node with an empty disk takes part under its old name", "consensus", guards.ignore_incarnations, LOST_DISKS
    ),
    "learner-counts": Plant(
        "a learner counts in majorities",
        "consensus",
        guards.count_learners_as_voters,
        JOIN_FAULTS,
        nodes=4,
        sizes={**BUSY_CLIENTS, **MEMBER_CHANGES},
    ),
    "late-configuration": Plant(
        "a configuration is in force when it is applied, not when it is appended",
        "consensus",
        guards.activate_configuration_on_apply,
        JOIN_FAULTS,
        sizes={**BUSY_CLIENTS, **MEMBER_CHANGES},
    ),
    "hasty-change": Plant(
        "a change is appended before the one before it, or an entry of the term, is committed",
        "consensus",
        guards.allow_overlapping_changes,
        JOIN_FAULTS,
        sizes=MEMBER_CHANGES,
    ),
    # Operations that span all clusters of a fleet
    "no-vote": Plant(
        "an update is confirmed before the other clusters promised to wait", "fleet", plants_fleet.no_vote, nodes=1
    ),
    "done-forgotten": Plant(
        "clusters don't record which step they did last", "fleet", plants_fleet.done_forgotten, nodes=1
    ),
    "untold": Plant("the lock is taken over, and who had it goes on", "fleet", plants_fleet.untold, nodes=1),
}

"""Planted bugs that appear only with membership changes, slow entries or slow disks.

Each docstring describes the faulty behaviour.

`@planted(group, fault weights, sizes=overrides of Scenario fields)` registers a bug for `--plant`, under the name of
its function. The weights and overrides steer a run towards the bug. The group "history" selects runs that concentrate
on membership changes, which a simulated *operator* makes.
"""

import asyncio
from dataclasses import replace
from typing import Any, Final

from lastgood_server.chaos.sim.cluster.patches import Patches
from lastgood_server.chaos.sim.cluster.planting import planted
from lastgood_server.chaos.sim.cluster.scenario import FEW_WRITES, KEEPS_LOG, LONG_ELECTION_TIMEOUTS
from lastgood_server.cluster.consensus.elections import PreVote
from lastgood_server.cluster.consensus.frames import Hello
from lastgood_server.cluster.consensus.membership import Membership
from lastgood_server.cluster.consensus.network import RaftNetwork
from lastgood_server.cluster.consensus.peer_session import SILENCE_TIMEOUT_S, PeerSession
from lastgood_server.cluster.consensus.progress import Progress
from lastgood_server.cluster.consensus.replica import Replica, ReplicaConfig
from lastgood_server.node.log.members import Configuration

NO_FAULTS: Final = {"mend": 1.0}  # "mend" only heals the network.
NEVER: Final = 0.0  # as the probability that the operator changes the membership
UNKNOWN_INCARNATION: Final = ""
# Skips most of the load. A *trial* is a scripted availability check on the idle cluster at the end of a run.
TRIAL_ONLY: Final[dict[str, Any]] = {"operator": NEVER, "load_s": 0.2, "writes_min": 0}
SLOW_CATCH_UP: Final[dict[str, Any]] = {**KEEPS_LOG, **FEW_WRITES, "message_bytes": 200}


def _operator_plans(**weights: float) -> dict[str, Any]:
    """Returns scenario overrides that limit the operator to these plans of `members.py`, and disable the trials.

    - `add` adds a new member.
    - `renew` removes a member, empties its disk and adds it again.
    - `early` runs two empty nodes for a while before it adds them.
    - `absent` replaces a member while another one is switched off.
    """
    return {"plans": weights, "trials": ()}


@planted("history", NO_FAULTS, nodes=1, sizes={**_operator_plans(add=1.0, renew=2.0), **SLOW_CATCH_UP})
def stands_by_name(patches: Patches) -> None:
    """A replaced member starts an election under an old configuration, which lists its previous data directory."""

    def may_lead_by_id(self: Membership) -> bool:
        if self.lost_disk_reason is not None or self.non_member_reason is not None:
            return False
        return self.is_bootstrapping if self.configuration is None else self._core.settings.node_id in self.voters

    patches.set(Membership, "may_lead", property(may_lead_by_id))


# The trial restarts the initial nodes with empty disks and their original configuration files.
@planted("history", NO_FAULTS, nodes=1, sizes={**_operator_plans(add=1.0), "load_s": 2.0, "trials": ("old_files",)})
def founds_again(patches: Patches) -> None:
    """An initial node with an empty disk rejects the members that knew its old disk, and founds a second cluster."""
    admits = Membership.admits

    def admits_only_same_incarnation(
        self: Membership, peer: str, incarnation: str, peer_configuration: Configuration | None
    ) -> bool:
        settings = self._core.settings
        own_member = None if peer_configuration is None else peer_configuration.find(settings.node_id)
        has_other_incarnation = own_member is not None and own_member.incarnation not in (
            UNKNOWN_INCARNATION,
            settings.incarnation,
        )
        return peer in self.contacts() if has_other_incarnation else admits(self, peer, incarnation, peer_configuration)

    patches.set(Membership, "admits", admits_only_same_incarnation)


@planted("history", NO_FAULTS, nodes=1, sizes=_operator_plans(add=1.0, renew=2.0))
def join_ignored(patches: Patches) -> None:
    """An empty node that reaches no member founds a cluster, although it is configured with `join = true`."""
    settings = ReplicaConfig.settings
    patches.set(ReplicaConfig, "settings", lambda config: replace(settings(config), join=False))


@planted("history", NO_FAULTS, nodes=1, sizes=_operator_plans(early=1.0))
def empty_nodes_elect(patches: Patches) -> None:
    """Empty nodes that form a majority of their configured peers elect a leader, and existing members follow it."""
    patches.set(Membership, "has_enough_prevotes", Membership.is_majority)
    patches.set(Membership, "is_member", lambda self, peer: True)


@planted("history", NO_FAULTS, sizes=_operator_plans(absent=1.0))
def greater_name_dials(patches: Patches) -> None:
    """Only the member with the greater ID may open a connection, even if it does not know the other member."""
    refusal_reason = RaftNetwork._refusal_reason

    def refuse_smaller_ids(self: RaftNetwork, link: PeerSession, hello: Hello) -> str | None:
        if link.dialled_peer is None and hello.node_id < self._config.node_id:
            return "the greater name dials"
        return refusal_reason(self, link, hello)

    patches.set(RaftNetwork, "_refusal_reason", refuse_smaller_ids)


@planted("history", NO_FAULTS, nodes=5, sizes=_operator_plans(absent=1.0))
def no_vote_for_new_disk(patches: Patches) -> None:
    """A member that has missed the replacement of another member refuses to vote for it."""
    is_member = Membership.is_member

    def is_member_in_own_log(self: Membership, peer: Progress) -> bool:
        member = None if self.configuration is None else self.configuration.find(peer.id)
        was_replaced = member is not None and member.incarnation not in (UNKNOWN_INCARNATION, peer.incarnation)
        return is_member(self, peer) and not (was_replaced and self._core.engine.leader is None)

    patches.set(Membership, "is_member", is_member_in_own_log)


@planted("history", NO_FAULTS, sizes={**TRIAL_ONLY, "trials": ("slow_leader",)})
def hasty_move(patches: Patches) -> None:
    """The timeout of a leadership transfer includes the time that the leader waits for its own disk."""
    move = Replica.move_leadership

    async def move_with_overall_timeout(self: Replica, timeout_s: float = 1.0, **kwargs: Any) -> bool:
        try:
            return await asyncio.wait_for(move(self, timeout_s, **kwargs), timeout_s)
        except TimeoutError:
            return self.role != "leader"

    patches.set(Replica, "move_leadership", move_with_overall_timeout)


@planted("history", NO_FAULTS, sizes={**TRIAL_ONLY, **LONG_ELECTION_TIMEOUTS})
def fixed_dead_time(patches: Patches) -> None:
    """A silent connection is closed after a fixed time, regardless of the election timeout."""
    check_liveness = PeerSession.check_liveness
    patches.set(
        PeerSession, "check_liveness", lambda self, now, silence_timeout_s: check_liveness(self, now, SILENCE_TIMEOUT_S)
    )


@planted("history", NO_FAULTS, sizes={**TRIAL_ONLY, "trials": ("slow_election",)})
def overtaken_votes(patches: Patches) -> None:
    """The next election begins while the votes of the last one wait for slow disks."""
    patches.set(PreVote, "on_vote_queued", lambda self, lsn: None)

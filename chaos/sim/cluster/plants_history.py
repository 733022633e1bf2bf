"""Planted bugs that need a history of members, a long entry or a slow disk."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from typing import Any, Final

from lastgood_server.chaos.sim.cluster.patches import Patches
from lastgood_server.chaos.sim.cluster.planting import planted
from lastgood_server.chaos.sim.cluster.scenario import FEW_WRITES, KEEPS_LOG, PATIENT
from lastgood_server.cluster.consensus.elections import PreVote
from lastgood_server.cluster.consensus.engine import Engine
from lastgood_server.cluster.consensus.frames import Hello
from lastgood_server.cluster.consensus.membership import Membership
from lastgood_server.cluster.consensus.network import RaftNetwork
from lastgood_server.cluster.consensus.peer_session import SILENCE_TIMEOUT_S, PeerSession
from lastgood_server.cluster.consensus.progress import Progress
from lastgood_server.cluster.consensus.read_index import ReadIndex
from lastgood_server.cluster.consensus.replica import Replica, ReplicaConfig
from lastgood_server.cluster.consensus.wire import Wire
from lastgood_server.node.log.members import Configuration

CALM: Final = {"mend": 1.0}
UNCHANGED: Final[dict[str, Any]] = {"operator": 0.0, "load_s": 0.2, "writes_min": 0}  # only the trial matters
SLOW_COPY: Final[dict[str, Any]] = {**KEEPS_LOG, **FEW_WRITES, "message_bytes": 200}


def _plans(**weights: float) -> dict[str, Any]:
    return {"plans": weights, "trials": ()}


@planted("history", CALM, nodes=1, sizes={**_plans(add=1.0, renew=2.0), **SLOW_COPY})
def stands_by_name(patches: Patches) -> None:
    """A replaced member stands for election in an old configuration, which names the data folder that it had then."""

    def by_name(self: Membership) -> bool:
        if self.lost_disk_reason is not None or self.non_member_reason is not None:
            return False
        return self.founds if self.configuration is None else self._core.settings.node_id in self.voters

    patches.set(Membership, "may_lead", property(by_name))


@planted("history", CALM, nodes=1, sizes={**_plans(add=1.0), "load_s": 2.0, "trials": ("old_files",)})
def founds_again(patches: Patches) -> None:
    """A first node with an empty disk refuses the members that know it by another one, and founds a second cluster."""
    admits = Membership.admits

    def only_with_this_disk(self: Membership, peer: str, incarnation: str, told: Configuration | None) -> bool:
        settings = self._core.settings
        own = None if told is None else told.find(settings.node_id)
        stranger = own is not None and own.incarnation not in ("", settings.incarnation)
        return peer in self.contacts() if stranger else admits(self, peer, incarnation, told)

    patches.set(Membership, "admits", only_with_this_disk)


@planted("history", CALM, nodes=1, sizes=_plans(add=1.0, renew=2.0))
def join_ignored(patches: Patches) -> None:
    """An empty node that hears no member founds a cluster, although its file has `join = true`."""
    settings = ReplicaConfig.settings
    patches.set(ReplicaConfig, "settings", lambda config: replace(settings(config), join=False))


@planted("history", CALM, nodes=1, sizes=_plans(early=1.0))
def empty_nodes_elect(patches: Patches) -> None:
    """Empty nodes that are a majority of their files elect each other, and members follow them."""
    patches.set(Membership, "has_enough_prevotes", Membership.is_majority)
    patches.set(Membership, "is_member", lambda self, peer: True)


@planted("history", {"long_read": 1.0}, sizes={"operator": 0.0, "window_bytes": 1, "trials": ()})
def deposed_appends(patches: Patches) -> None:
    """A read that has waited behind a long entry makes a deposed leader send appends."""
    release = ReadIndex._complete_applied

    def as_leader(self: ReadIndex) -> None:
        with Patches() as briefly:
            briefly.set(Engine, "is_leader", property(lambda engine: True))
            release(self)

    patches.set(ReadIndex, "_complete_applied", as_leader)
    patches.set(Wire, "require_leader", lambda self: None)


@planted("history", CALM, sizes=_plans(absent=1.0))
def greater_name_dials(patches: Patches) -> None:
    """Only the member with the greater name may dial, also if it has never heard of the other."""
    why_not = RaftNetwork._refusal_reason

    def one_way(self: RaftNetwork, link: PeerSession, hello: Hello) -> str | None:
        if link.dialled_peer is None and hello.node_id < self._config.node_id:
            return "the greater name dials"
        return why_not(self, link, hello)

    patches.set(RaftNetwork, "_refusal_reason", one_way)


@planted("history", CALM, nodes=5, sizes=_plans(absent=1.0))
def no_vote_for_new_disk(patches: Patches) -> None:
    """A member that has missed the replacement of another gives it no vote."""
    is_member = Membership.is_member

    def by_own_log(self: Membership, peer: Progress) -> bool:
        known = None if self.configuration is None else self.configuration.find(peer.id)
        replaced = known is not None and known.incarnation not in ("", peer.incarnation)
        return is_member(self, peer) and not (replaced and self._core.engine.leader is None)

    patches.set(Membership, "is_member", by_own_log)


@planted("history", CALM, sizes={**UNCHANGED, "trials": ("slow_leader",)})
def hasty_move(patches: Patches) -> None:
    """The time for a move of the leadership runs while the leader still waits for its own disk."""
    move = Replica.move_leadership

    async def in_time(self: Replica, timeout_s: float = 1.0, **more: Any) -> bool:
        try:
            return await asyncio.wait_for(move(self, timeout_s, **more), timeout_s)
        except TimeoutError:
            return self.role != "leader"

    patches.set(Replica, "move_leadership", in_time)


@planted("history", CALM, sizes={**UNCHANGED, **PATIENT})
def fixed_dead_time(patches: Patches) -> None:
    """A silent connection is closed after a fixed time, however long the election time is."""
    watch = PeerSession.check_liveness
    patches.set(PeerSession, "check_liveness", lambda self, now, silence_timeout_s: watch(self, now, SILENCE_TIMEOUT_S))


@planted("history", CALM, sizes={**UNCHANGED, "trials": ("slow_election",)})
def overtaken_votes(patches: Patches) -> None:
    """The next election begins while the votes of the last one wait for slow disks."""
    patches.set(PreVote, "on_vote_queued", lambda self, lsn: None)

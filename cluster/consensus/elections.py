"""Elections: when this node stands, and whom it lets stand.

A member wins if it is the first to hear no leader for an election timeout, and its log is as new as those of a
majority. A member lets others go first if its disk is full, or if a member with a newer log asks for votes. PreVote:
a member asks whether it could win before it raises its term, so that a node that was cut off can't disrupt the
cluster. The engine counts the votes.
"""

from __future__ import annotations

from typing import Final

from lastgood_server.cluster.consensus.core_state import CoreState
from lastgood_server.cluster.consensus.engine import Progress
from lastgood_server.cluster.consensus.membership import Membership
from lastgood_server.cluster.consensus.seams import (
    Message,
)

LONG_AGO: Final = -1e9
LOST_HEARTBEATS: Final = 4  # heartbeats to wait after the election timer has fired; less than a second election timeout


class PreVote:
    """Asks the other voters before the engine may stand for election, and answers their questions."""

    def __init__(self, core: CoreState, membership: Membership) -> None:
        self._core = core
        self._membership = membership
        self._round = 0
        self._granted: set[str] | None = None
        self._ask_again_at = LONG_AGO
        self._yielded = False
        self._made_way = False  # has let members with free disk space go first
        self._missed_since: float | None = None  # when the election timer had fired; None once a leader is heard
        self._back_at = LONG_AGO  # this node lets others lead until then
        self._vote_lsn: int | None = None  # of this node's last vote, until that is durable and sent
        self.leader_heard_at = LONG_AGO

    def stand_back(self) -> None:
        """Lets other members lead first, although this node's log may be the newest."""
        core = self._core
        self._back_at = core.io.now() + 3 * core.settings.election_max_s
        core.engine.postpone_election(self._back_at)

    def leader_is_alive(self) -> None:
        self.leader_heard_at = self._core.io.now()
        self._granted = None
        self._yielded = self._made_way = False
        self._missed_since = None

    def leader_is_gone(self) -> None:
        """Forgets the leader as soon as its connection closes, so that this node grants other members' questions at
        once."""
        self.leader_heard_at = LONG_AGO

    def voted(self, lsn: int) -> None:
        """Takes note of a vote, for this node or another, that waits for the disk. Meanwhile this node neither begins
        nor supports another election: with slow disks, each would be overtaken by the next."""
        self._vote_lsn = lsn

    def on_durable(self) -> None:
        """Gives the election its whole time, from the moment at which the vote leaves."""
        if self._vote_lsn is not None and self._vote_lsn <= self._core.journal.log.durable_lsn:
            self._vote_lsn = self._granted = None
            self._core.engine.restart_election_timer()

    def may_stand(self) -> bool:
        """Tells whether this node may stand for election now. Asked in every tick after the election timer has
        fired."""
        core = self._core
        self._give_up_leader()
        if not self._membership.may_lead or self._membership.listens or core.state_invalid:
            return False
        if self._membership.is_majority(()) or core.engine.transfer_asked:
            return True
        if self._vote_lsn is not None:
            return False
        if self._granted is not None and self._membership.lets_stand(self._granted):
            self._granted = None
            # Terms follow the clock, so a new term is higher than any that a restored disk has forgotten. No term is
            # used twice, and this leader can't overwrite entries that another node committed in a forgotten term.
            core.engine.skip_terms(core.wall_ms())
            return True
        now = core.io.now()
        if core.full and not self._made_way:
            # Only once for each lost leader: if all disks are full, or only this node has the whole log, it has to
            # lead. It still asks earlier than a leader that stepped down because the others had no disk space
            # (`ConsensusCore.tick`).
            self._made_way = True
            core.engine.postpone_election(now + core.settings.election_max_s)
            return False
        if now >= self._ask_again_at:
            self._ask(now)
        return False

    def _give_up_leader(self) -> None:
        """Forgets a leader that was not heard for a while. Without a majority no node stands for election, and the
        engine would name a dead leader for ever.

        A normal election takes less than this grace period, so clients see only one change.
        """
        core = self._core
        if core.engine.leader is None:
            return
        now = core.io.now()
        if self._missed_since is None:
            self._missed_since = now
        elif now - self._missed_since > LOST_HEARTBEATS * core.settings.heartbeat_s:
            core.engine.forget_leader()

    def _ask(self, now: float) -> None:
        core = self._core
        self._round += 1
        self._granted = set()
        self._ask_again_at = now + 2 * core.settings.heartbeat_s + 4 * core.settings.heartbeat_s * core.io.random()
        log = core.journal
        for peer in self._membership.followers:
            if peer.id not in self._membership.voters:
                continue
            message = {"type": "prevote", "round": self._round, "term": log.term}
            core.put(peer, message | {"last_index": log.last_index, "last_term": log.last_term})

    def on_ask(self, peer: Progress, message: Message) -> None:
        core = self._core
        if core.engine.leader == peer.id:  # a candidate does not lead any more: it hears no majority
            core.engine.forget_leader()
        if self._membership.lost_disk is not None:
            return
        log = core.journal
        silent = core.io.now() - self.leader_heard_at > core.settings.election_min_s
        theirs, ours = (message["last_term"], message["last_index"]), (log.last_term, log.last_index)
        behind, ahead = theirs < ours, theirs > ours
        leaderless = silent and not core.engine.is_leader
        granted = leaderless and not behind and message["term"] + 1 >= log.term and self._vote_lsn is None
        now = core.io.now()
        if leaderless and behind and self._granted is None and not core.full and now >= self._back_at:
            # The asking member may win with the vote of an older copy of a disk. But it lets a newer log go first, if
            # that asks.
            core.engine.hurry_election(now)
            self.may_stand()
        if granted and not self._yielded and (ahead or peer.id > core.settings.node_id):
            # Two candidates at once split the votes and wait for another timeout. This node gives way only once for
            # each lost leader, so that a member that keeps asking and can't win causes no delay.
            self._yielded = True
            self._granted = None
            core.engine.postpone_election(core.io.now() + 3 * core.settings.heartbeat_s)
        core.put(peer, {"type": "prevote_answer", "round": message["round"], "granted": granted, "term": log.term})

    def on_answer(self, peer: Progress, message: Message) -> None:
        if message["term"] > self._core.journal.term:
            self._core.engine.bump(peer.node, message["term"])
        elif message["granted"] and self._granted is not None and message["round"] == self._round:
            self._granted.add(peer.id)

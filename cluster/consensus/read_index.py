"""Linearizable reads without log entries: the leader's commit index, after a majority has confirmed its term.

One round of pings serves all callers that came before it was sent; later ones share the next round. A follower asks
the leader, with one question at a time for all its callers.
"""

from __future__ import annotations

import heapq
from typing import Final

from lastgood_server.cluster.consensus.applying import ApplyQueue
from lastgood_server.cluster.consensus.core_state import CoreState
from lastgood_server.cluster.consensus.elections import PreVote
from lastgood_server.cluster.consensus.engine import Progress
from lastgood_server.cluster.consensus.membership import Membership
from lastgood_server.cluster.consensus.replication import ReplicationFlow
from lastgood_server.cluster.consensus.seams import (
    Message,
    ReadDone,
)

UNAPPLIED_S_MAX: Final = 30.0  # how long a read waits for this node to apply the entries that it needs


class ReadIndex:
    """Finds the index that a linearizable read needs. Calls `done(index)` once it is applied here, or `done(None)` if
    no node can tell now."""

    def __init__(
        self, core: CoreState, membership: Membership, prevote: PreVote, applier: ApplyQueue, flow: ReplicationFlow
    ) -> None:
        self._core = core
        self._membership = membership
        self._prevote = prevote
        self._applier = applier
        self._flow = flow
        self._waiting: list[ReadDone] = []  # callers for the next round or question
        self._round = 0
        self._round_index = 0
        self._round_open = False
        self._round_callers: list[ReadDone] = []
        self._round_pongs: set[str] = set()
        self._pinged_at = -1e9
        self._asked: str | None = None  # the leader that has the open question
        self._question = 0
        self._asked_at = 0.0
        self._unapplied: list[tuple[int, int, float, ReadDone]] = []  # heap: index, order, time of arrival, done
        self._unapplied_since = 0.0  # not later than the arrival of the oldest of these
        self._order = 0
        self._waits_since = 0.0  # when the newest of these came

    # ---------------------------------------------------------------- callers
    def read(self, done: ReadDone) -> None:
        """Adds a caller to the next round. May call `done` at once."""
        core = self._core
        if not core.engine.is_leader and core.engine.leader is None:
            return done(None)
        self._waiting.append(done)
        return self.advance()

    @property
    def waits(self) -> bool:
        """True if `advance` has anything to do."""
        return bool(self._waiting or self._unapplied or self._round_open or self._asked is not None)

    def advance(self) -> None:
        """Starts the next round or question if it can, and answers callers that are ready. Called after every event."""
        core = self._core
        if self._unapplied:
            self._release()
            self._give_up()
        if core.engine.is_leader:
            if self._waiting and not self._round_open and core.has_committed_in_its_term():
                self._start_round()
            elif self._round_open and self._membership.is_majority(self._round_pongs):
                self._close_round()  # it waited for a member that was removed meanwhile
            elif self._round_open and core.io.now() - self._pinged_at > core.settings.heartbeat_s:
                self._ping()
        elif self._waiting and self._asked is None:
            self._ask()
        elif self._asked is not None and core.io.now() - self._asked_at > core.settings.read_timeout_s:
            self.fail()

    def fail(self) -> None:
        """Answers all callers with None, because the role or the leader changed. They ask again."""
        callers = self._round_callers + self._waiting
        self._round_callers, self._waiting = [], []
        self._round_open, self._asked = False, None
        for done in callers:
            done(None)

    def close(self) -> None:
        """Answers all callers with None when the node stops, also those whose index is known but not yet applied."""
        unapplied, self._unapplied = self._unapplied, []
        self.fail()
        for _, _, _, done in unapplied:
            done(None)

    def on_disconnect(self, peer_id: str) -> None:
        if self._asked == peer_id:
            self.fail()

    # ---------------------------------------------------------------- the leader's round
    def _start_round(self) -> None:
        core = self._core
        self._round += 1
        self._round_index = core.visible_commit()
        self._round_callers, self._waiting = self._waiting, []
        self._round_pongs = set()
        self._round_open = True
        if self._membership.is_majority(()):
            return self._close_round()
        return self._ping()

    def _ping(self) -> None:
        core = self._core
        self._pinged_at = core.io.now()
        for peer in self._membership.followers:
            if peer.id not in self._round_pongs:
                core.put(peer, {"type": "ping", "term": core.engine.term, "round": self._round})

    def on_pong(self, peer: Progress, message: Message) -> None:
        """Counts a follower that was still in the leader's term when it got the ping. With a majority of these, no
        other leader was elected before the ping was sent."""
        core = self._core
        if message["term"] != core.engine.term or not core.engine.is_leader:
            return
        if not self._flow.waits_for_us(peer):  # a leader whose disk hangs must not stay in office by answering reads
            core.engine.heard_from(peer.node, core.io.now())
        if self._round_open and message["round"] == self._round:
            self._round_pongs.add(peer.id)
            if self._membership.is_majority(self._round_pongs):
                self._close_round()

    def _close_round(self) -> None:
        callers, self._round_callers = self._round_callers, []
        self._round_open = False
        for done in callers:
            self._when_applied(self._round_index, done)
        if self._waiting:
            self._start_round()

    # ---------------------------------------------------------------- a follower's question
    def _ask(self) -> None:
        core = self._core
        leader = core.peers.get(core.engine.leader or "")
        if leader is None or leader.cid is None:
            return self.fail()
        self._question += 1
        self._asked, self._asked_at = leader.id, core.io.now()
        self._round_callers, self._waiting = self._waiting, []
        return core.put(leader, {"type": "read_ask", "id": self._question})

    def on_ask(self, peer: Progress, message: Message) -> None:
        """Answers a follower with the index. An append that carries the commit index goes first."""
        core, cid, question = self._core, peer.cid, message["id"]

        def answer(index: int | None) -> None:
            if peer.cid != cid:
                return
            # The index stays right if this node was deposed while it applied a long entry, but it may send no append.
            if index is not None and peer.sent_commit_index < index and core.engine.is_leader:
                self._flow.send_now()
            core.put(peer, {"type": "read_answer", "id": question, "index": index})

        if core.engine.is_leader:
            self._waiting.append(answer)
            self.advance()
        else:
            answer(None)

    def on_answer(self, peer: Progress, message: Message) -> None:
        if self._asked != peer.id or message["id"] != self._question:
            return
        callers, self._round_callers = self._round_callers, []
        self._asked = None
        index = message["index"]
        for done in callers:
            if index is None:
                done(None)
            else:
                self._when_applied(index, done)

    # ---------------------------------------------------------------- applied here
    def _when_applied(self, index: int, done: ReadDone) -> None:
        core = self._core
        if core.engine.applied >= index and not self._applier.job_running and not core.state_invalid:
            done(index)
        else:
            self._order += 1
            now = self._waits_since = core.io.now()
            if not self._unapplied:
                self._unapplied_since = now
            heapq.heappush(self._unapplied, (index, self._order, now, done))

    def _give_up(self) -> None:
        """Answers reads that may never get their entries: the node is not told of commits (it was removed or cut off),
        or it has no disk space for entries."""
        core, now = self._core, self._core.io.now()
        heard_at = max(self._prevote.leader_heard_at, self._waits_since)
        cut_off = not core.engine.is_leader and now - heard_at > core.settings.read_timeout_s
        if not cut_off and now - self._unapplied_since <= UNAPPLIED_S_MAX:
            return
        late = [entry for entry in self._unapplied if cut_off or now - entry[2] > UNAPPLIED_S_MAX]
        self._unapplied = [entry for entry in self._unapplied if not cut_off and now - entry[2] <= UNAPPLIED_S_MAX]
        heapq.heapify(self._unapplied)
        self._unapplied_since = min((entry[2] for entry in self._unapplied), default=now)
        for entry in late:
            entry[3](None)

    def _release(self) -> None:
        if self._applier.job_running or self._core.state_invalid:
            return  # the machine is between two states
        applied = self._core.engine.applied
        while self._unapplied and self._unapplied[0][0] <= applied:
            index, _, _, done = heapq.heappop(self._unapplied)
            done(index)

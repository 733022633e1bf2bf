"""Detects a *rewind*: a node that runs on an outdated copy of its disk.

A journal that was restored from an older copy, or has lost its last segment, looks intact to its own node. Each member
therefore remembers the highest *promise* of every peer: a vote, an acknowledgement or a leader's commit index, all of
which are sent only once they are durable. It reports that promise in the first message of each connection. A node whose
journal lacks what it once promised stops voting and acknowledging.

Promises are kept only in memory. If all members were down at the same time, a node with an outdated disk can win an
election without entries that it had acknowledged. A member that still has them knows from its own journal that they
were committed. It keeps them and does not follow that leader.
"""

from __future__ import annotations

from typing import Final

from lastgood_server.cluster.consensus.core_state import CoreState
from lastgood_server.cluster.consensus.engine import Progress
from lastgood_server.cluster.consensus.membership import Membership
from lastgood_server.cluster.consensus.seams import (
    Message,
)

TERMS_MAX: Final = 64  # terms remembered of this run; the oldest are forgotten


class RewindDetector:
    """Records the promises of this node and its peers, and checks this node against what the peers remember."""

    def __init__(self, core: CoreState, membership: Membership) -> None:
        self._core = core
        self._membership = membership
        self._peer_promises: dict[str, tuple[str, int, int]] = {}  # peer -> incarnation, term, index in that term
        log = core.journal
        self._start_term = log.term
        # Term -> highest index promised in this run; begins with the journal's end at start.
        self._own_promises = {log.term: log.last_index}

    # ---------------------------------------------------------------- of others
    def record_peer_promise(self, peer: Progress, term: int, index: int) -> None:
        """Remembers a promise. The peer sent it only after its journal was durable up to `index`."""
        seen, known = (peer.incarnation or "", term, index), self._peer_promises.get(peer.id)
        if known is None or known[0] != seen[0] or known < seen:
            self._peer_promises[peer.id] = seen

    def send_witness(self, peer: Progress) -> None:
        """Sends a newly connected peer the highest promise that its incarnation has made to this node."""
        incarnation, term, index = self._peer_promises.get(peer.id, ("", 0, 0))
        if term and incarnation == peer.incarnation:
            self._core.send_immediately(peer, {"type": "witness", "term": term, "index": index})

    # ---------------------------------------------------------------- of ourselves
    def record_own_promise(self, term: int, index: int) -> None:
        """Remembers a promise of this node, which is sent once the journal is durable up to `index`."""
        previous_index = self._own_promises.get(term)
        if previous_index is None or previous_index < index:
            self._own_promises[term] = index
            if len(self._own_promises) > TERMS_MAX:
                del self._own_promises[min(self._own_promises)]
                self._start_term = min(self._own_promises)

    def on_witness(self, peer: Progress, message: Message) -> None:
        """Compares what another member remembers of this node with what it has promised in this run, and with its
        journal at start. If something is missing, the disk was set back."""
        core = self._core
        term, index = message["term"], message["index"]
        if self._membership.rewound is not None or term < self._start_term:
            return
        promised_index = self._own_promises.get(term)
        if promised_index is not None and index <= promised_index:
            return
        name, log = core.settings.node_id, core.journal
        self._membership.rewound = (
            f"The journal of {name} is an older one, or its end is missing: {peer.id} heard it promise term {term} up "
            f"to entry {index}, but it began with term {self._start_term} and has entries up to {log.last_index}. "
            "Votes and acknowledgements since then are lost, so this node neither votes nor acknowledges. Nothing else "
            "is lost as long as a majority of the members is whole. Stop it and put the newest data directory back; "
            f"or, if that is gone, `lastgood members remove {name}` and then `lastgood members add {name} …` with an "
            "empty directory."
        )
        self._membership.step_down_if_ineligible()

    def on_contradicted(self, leader: Progress, index: int) -> None:
        """Stops following a leader whose log lacks the entry that this node has committed at `index`."""
        name, core = self._core.settings.node_id, self._core
        if self._membership.opened_at is None and not core.state_invalid:
            self._membership.rewound = (
                f"{name} began to found another cluster before it heard of {leader.id}'s. Nothing is lost. Stop it, "
                f"empty its data directory and set `join = true`; then `lastgood members remove {name}` and `lastgood "
                f"members add {name} …`."
            )
            return self._membership.step_down_if_ineligible()
        self._membership.rewound = (
            f"{leader.id} leads, and lacks what {name} knows to be committed at entry {index}: acknowledged writes are "
            "lost on the other members, which were started from older copies of their disks. "
            f"{name} still has them, and neither votes nor acknowledges. To go back to what it has, stop all nodes and "
            "run `lastgood recover` on its data directory. To go on with what the others have, `lastgood members "
            f"remove {name}` and then `lastgood members add {name} …` with an empty directory."
        )
        return self._membership.step_down_if_ineligible()


def promised_index_of(message: Message) -> int | None:
    """Index up to which this message promises the sender's journal to be durable. None if it promises nothing."""
    kind = message["type"]
    if kind == "next_node_idx":
        return int(message["next_node_idx"]) - 1 if message["success"] else None
    if kind == "append_entries":
        return int(message["commit_index"])  # committed entries are on the leader's own disk
    return 0 if kind in ("request_vote", "response_vote") else None

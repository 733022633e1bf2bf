"""Detects a *rewind*: a node that runs on an outdated copy of its disk.

A journal that was restored from an older copy, or has lost its last segment, looks intact to its own node. Each member
therefore remembers the highest *promise* of every peer: a vote, an acknowledgement or a leader's commit index, all of
which are sent only once they are durable. It reports that promise in the first message of each connection. A node whose
journal lacks what it once promised stops voting and acknowledging.

Promises are kept only in memory. If all members were down at the same time, a node with an outdated disk can win an
election without entries that it had acknowledged. A member that still has them knows from its own journal that they
were committed. It keeps them and does not follow that leader.

The message that reports a promise is called a *witness*. A promise binds only the *incarnation* (data directory) that
made it. Setting `Membership.rewound` to an explanation is what stops this node from voting and acknowledging.
"""

from typing import Final

from lastgood_server.cluster.consensus.core_state import CoreState
from lastgood_server.cluster.consensus.membership import Membership
from lastgood_server.cluster.consensus.messages import RaftMessage, Witness
from lastgood_server.cluster.consensus.progress import Progress

TERMS_MAX: Final = 64  # a node remembers its own promises for this many recent terms
MAJORITY_LOST_GUIDE: Final = '"A majority is lost" in docs/recovery.md'


class RewindDetector:
    """Records the promises of this node and its peers, and checks this node against what the peers remember."""

    def __init__(self, core: CoreState, membership: Membership) -> None:
        self._core = core
        self._membership = membership
        self.is_contradicted = False  # whether a leader lacks an entry that this node has committed
        self._peer_promises: dict[str, tuple[str, int, int]] = {}  # peer -> incarnation, term, index in that term
        log = core.journal
        self._start_term = log.term
        # Term -> the highest index promised in it. The end of the journal stands for all promises before startup.
        self._own_promises = {log.term: log.last_index}

    # ---------------------------------------------------------------- promises of peers
    def record_peer_promise(self, peer: Progress, term: int, index: int) -> None:
        """Remembers a promise. The peer sent it only after its journal was durable up to `index`."""
        incarnation = peer.incarnation or ""
        promise = (incarnation, term, index)
        previous_promise = self._peer_promises.get(peer.id)
        if previous_promise is not None:
            previous_incarnation, _, _ = previous_promise
            if previous_incarnation == incarnation and previous_promise >= promise:
                return
        self._peer_promises[peer.id] = promise

    def send_witness(self, peer: Progress) -> None:
        """Sends a newly connected peer the highest promise that its incarnation has made to this node."""
        incarnation, term, index = self._peer_promises.get(peer.id, ("", 0, 0))
        if term and incarnation == peer.incarnation:
            self._core.send_immediately(peer, {"type": "witness", "term": term, "index": index})

    # ---------------------------------------------------------------- promises of this node
    def record_own_promise(self, term: int, index: int) -> None:
        """Remembers a promise of this node, which is sent once the journal is durable up to `index`."""
        previous_index = self._own_promises.get(term)
        if previous_index is None or previous_index < index:
            self._own_promises[term] = index
            if len(self._own_promises) > TERMS_MAX:
                del self._own_promises[min(self._own_promises)]
                self._start_term = min(self._own_promises)

    def on_witness(self, peer: Progress, message: Witness) -> None:
        """Stops voting and acknowledging if a peer remembers a promise of which this node has no record."""
        core = self._core
        term = message["term"]
        index = message["index"]
        if self._membership.rewound is not None or term < self._start_term:
            return
        promised_index = self._own_promises.get(term)
        if promised_index is not None and index <= promised_index:
            return
        name = core.settings.node_id
        log = core.journal
        self._membership.rewound = (
            f"The journal of {name} is an older one, or its end is missing: {peer.id} heard it promise term {term} up "
            f"to entry {index}, but it began with term {self._start_term} and has entries up to {log.last_index}. "
            "Votes and acknowledgements since then are lost, so this node neither votes nor acknowledges. Nothing else "
            "is lost as long as a majority of the members is intact. Stop it and restore the newest data directory, "
            f"or, if that is gone, run `lastgood members remove {name}` and then `lastgood members add {name} …` with "
            "an empty directory. If most members have older disks, that fails for lack of a quorum: follow "
            f"{MAJORITY_LOST_GUIDE}, with the node that has the newest log as the survivor."
        )
        self._membership.step_down_if_ineligible()

    def on_contradicted(self, leader: Progress, index: int) -> None:
        """Stops following a leader whose log lacks the entry that this node has committed at `index`."""
        name = self._core.settings.node_id
        core = self._core
        self.is_contradicted = True
        if self._membership.opening_index is None and not core.state_invalid:
            self._membership.rewound = (
                f"{name} began to found another cluster before it heard of {leader.id}'s. Nothing is lost. Stop it, "
                f"empty its data directory and set `join = true`; then `lastgood members remove {name}` and `lastgood "
                f"members add {name} …`."
            )
            return self._membership.step_down_if_ineligible()
        self._membership.rewound = (
            f"{leader.id} leads, and lacks what {name} knows to be committed at entry {index}: acknowledged writes are "
            "lost on the other members, which were started from older copies of their disks. "
            f"{name} still has them, and neither votes nor acknowledges. To keep these writes, follow "
            f"{MAJORITY_LOST_GUIDE}, and run `lastgood recover` on the node that has the newest log. To continue "
            f"without them, run `lastgood members remove {name}` and then `lastgood members add {name} …` with an "
            "empty directory."
        )
        return self._membership.step_down_if_ineligible()


def promised_index_of(message: RaftMessage) -> int | None:
    """Returns the index up to which a message promises that its sender's log is durable, or None for no promise."""
    if message["type"] == "next_node_idx":
        return message["next_node_idx"] - 1 if message["success"] else None
    if message["type"] == "append_entries":
        return message["commit_index"]  # committed entries are on the leader's own disk
    if message["type"] in ("request_vote", "response_vote"):
        return 0  # a vote promises only its term
    return None

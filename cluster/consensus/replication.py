"""Replication on the leader: which follower gets an append now, and what its answer means. The engine decides what to
send. Members whose window is full, or that need a snapshot, are hidden from it meanwhile.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, Protocol

from lastgood_server.cluster.consensus.core_state import CoreState
from lastgood_server.cluster.consensus.engine import Progress
from lastgood_server.cluster.consensus.membership import Membership
from lastgood_server.cluster.consensus.rewinds import RewindDetector
from lastgood_server.cluster.consensus.seams import (
    Message,
)
from lastgood_server.cluster.consensus.wire import Wire
from lastgood_server.wal.checks import FailStop

DISK_FULL_REFUSALS_MAX: Final = 6  # refused appends in a row; takes 2.5 s, in which a checkpoint would have freed space


class SnapshotOffers(Protocol):
    """Snapshots for followers that need entries which the journal no longer has."""

    def is_needed_by(self, peer: Progress) -> bool: ...

    def offer(self, peer: Progress) -> None: ...


class ReplicationFlow:
    """Send windows and acknowledgements of all followers. An entry counts only once it is on the leader's own disk
    too."""

    def __init__(self, core: CoreState, membership: Membership, rewind_detector: RewindDetector, wire: Wire) -> None:
        self._core = core
        self._membership = membership
        self._rewind_detector = rewind_detector
        self._wire = wire
        self.installer: SnapshotOffers  # set by the core
        self._aside: list[Progress] | None = None  # followers hidden from the engine while it sends
        # Peer -> index, cid, newest acknowledgement beyond what is on the leader's own disk.
        self._deferred: dict[str, tuple[int, int, Message]] = {}
        self._term = -1  # term for which the followers' progress is counted
        self.left = True  # some follower may not have been sent everything yet

    # ---------------------------------------------------------------- out
    def send_appends(self, engine_sends: Callable[[], None]) -> None:
        """Lets the engine send to every follower that can take more, at its timer; the others get a heartbeat."""
        core = self._core
        if self._aside is not None or self._sent_alike():
            return  # called by the engine while it sends: it looks at every follower anyway
        if self._term != core.journal.term:
            self._on_new_term()
        self.left = True
        connected = core.engine.connected
        self._aside = []
        for peer in self._membership.followers:
            if peer.cid is None:
                continue
            if peer.inflight_bytes:
                self._ping(peer)
            if self.installer.is_needed_by(peer):
                self.installer.offer(peer)
            elif peer.is_full(core.settings.window_bytes) or core.io.now() < peer.retry_append_at:
                self.heartbeat(peer)
            else:
                continue
            self._set_aside(peer)
        try:
            engine_sends()
        finally:
            aside, self._aside = self._aside, None
            for peer in aside:
                if peer.cid is not None:
                    connected.add(peer.node)

    def _sent_alike(self) -> bool:
        """Sends the same appends to all followers, up to the end of the log. Returns False if they need different ones,
        or did not get all."""
        journal = self._core.journal
        if self._aside is not None or self._term != journal.term:
            return False
        sent = self._send_alike()
        while sent is not None and sent <= journal.log.last_index:
            sent = self._send_alike()
        self.left = sent is None
        return not self.left

    def _send_alike(self) -> int | None:
        """Sends one append to all followers, encoded once: mostly all of them need the same entries, or only a
        heartbeat.

        Returns the next index to send; None if followers differ, so that the engine has to decide for each one.
        """
        core = self._core
        engine, journal, now, window = core.engine, core.journal, core.io.now(), core.settings.window_bytes
        first, peers = 0, []
        for peer in self._membership.followers:
            if peer.cid is None:
                continue
            following = engine.next_index[peer.node]
            if peer.outbox or peer.is_full(window) or now < peer.retry_append_at or first not in (0, following):
                return None
            first = following
            peers.append(peer)
        if first <= journal.first_index or self._wire.needed_alone():
            return None  # no follower is connected, or they need a snapshot
        entries = journal.log.entries(first, journal.log.last_index + 1, core.settings.message_bytes)
        term, commit, size = journal.term, engine.commit, 0
        for entry in entries:
            size += len(entry[0])
        following = first + len(entries)
        self._rewind_detector.promises(term, commit)
        to = []
        for peer in peers:
            if peer.inflight_bytes:
                self._ping(peer)
            to.append(
                (peer.id, peer.cid or 0, peer.record_append(size, following - 1 if entries else None, commit, now))
            )
            engine.next_index[peer.node] = following
        message = {
            "type": "append_entries",
            "term": term,
            "commit_index": commit,
            "entries": entries,
            "prevLogIdx": first - 1,
            "prevLogTerm": journal.term_at(first - 1),
        }
        self._wire.require_leader()
        core.io.send_to_all(to, message)
        engine.appends_sent(now)
        return following

    def send_now(self) -> None:
        """Sends to every follower what it can take now. Leader only."""
        if not self._sent_alike():
            self._core.engine.send_appends()

    def _set_aside(self, peer: Progress) -> None:
        self._core.engine.connected.discard(peer.node)
        if self._aside is not None:
            self._aside.append(peer)

    def append_to(self, peer: Progress, message: Message) -> None:
        """Sends one append of the engine: numbers it and counts it against the follower's window. Refuses the engine's
        own chunks and dumps."""
        core = self._core
        if "transmission" in message or "serialized" in message:
            raise FailStop("the engine sends chunks or a dump", keys=sorted(message))
        if message["prevLogIdx"] is None:
            return self.heartbeat(peer)
        entries = message["entries"]
        size, last = sum(len(entry[0]) for entry in entries), entries[-1][1] if entries else None
        seq = peer.record_append(size, last, message["commit_index"], core.io.now())
        self._wire.queue(peer, message | {"seq": seq})
        if peer.is_full(core.settings.window_bytes):
            self._set_aside(peer)
        return None

    def heartbeat(self, peer: Progress) -> None:
        """Sends a heartbeat. It restarts the follower's election timer, but compares and commits nothing."""
        core = self._core
        now = core.io.now()
        if now - peer.heartbeat_at >= core.settings.heartbeat_s / 2:
            peer.heartbeat_at = now
            self._wire.queue(peer, {"type": "beat", "term": core.engine.term, "seq": peer.next_seq()})

    def _ping(self, peer: Progress) -> None:
        """Sends a ping, which overtakes a large message on its way, so that neither side takes the other for dead."""
        core = self._core
        now = core.io.now()
        if now - peer.ping_at >= core.settings.heartbeat_s:
            peer.ping_at = now
            core.put(peer, {"type": "ping", "term": core.engine.term, "round": 0})

    # ---------------------------------------------------------------- answers
    def waits_for_us(self, peer: Progress) -> bool:
        """True if that follower has acknowledged entries that the leader's own disk does not have yet."""
        return peer.id in self._deferred

    def on_ack(self, peer: Progress, cid: int, message: Message) -> None:
        """Handles a follower's answer to an append, heartbeat or install. It is deferred until the leader's own disk
        has the entry too."""
        core = self._core
        journal = core.journal
        if cid != peer.cid or not self._membership.follows(peer, message["inc"]):
            return
        if message["term"] != journal.term:
            return
        now = core.io.now()
        answered_bytes = peer.record_response(message["echo"], now)
        if "news" in message:
            peer.news = message["news"]
            peer.clock_ahead_ms = message["news"].wall_ms - core.wall_ms()
        if message["success"]:
            peer.disk_full_refusals = 0
            self._on_success(peer, cid, message)
        elif message["reset"]:
            self.left = True
            self._on_reject(peer, message)
        else:
            self.left = True
            if answered_bytes:
                peer.record_disk_full(now)
            core.engine.receive(peer.node, message)

    def _on_success(self, peer: Progress, cid: int, message: Message) -> None:
        core = self._core
        if not core.engine.is_leader:
            return
        index, journal = message["next_node_idx"] - 1, core.journal
        if index > journal.log.last_index:
            raise FailStop("an acknowledgement beyond the log", index=index, last=journal.last_index)
        durable = journal.durable_index
        if index > durable:
            deferred = self._deferred.get(peer.id)
            if deferred is None or deferred[0] < index:
                self._deferred[peer.id] = (index, cid, message)
            if durable <= core.engine.match_index[peer.node]:
                return  # nothing new counts; and a leader whose disk hangs must not stay in office by this answer
            index = durable
        peer.probing = False
        core.engine.acknowledged(peer.node, index, core.io.now())
        if index > core.engine.commit:
            core.engine.advance_commit()
        # Entries in flight are not sent again (S2c).
        if peer.last_sent_index is not None and peer.last_sent_index > index:
            core.engine.next_index[peer.node] = peer.last_sent_index + 1

    def _on_reject(self, peer: Progress, message: Message) -> None:
        core = self._core
        if message["echo"] <= peer.stale_reject_seq:
            message = message | {"reset": False}  # the request was sent before the current probe
        else:
            peer.become_probe()
            message = message | {"next_node_idx": min(message["next_node_idx"], core.journal.last_index + 1)}
        core.engine.receive(peer.node, message)

    def on_durable(self) -> None:
        """Counts deferred acknowledgements, after more entries became durable on this node."""
        if not self._deferred:
            return
        deferred, self._deferred = self._deferred, {}
        for peer_id, (_, cid, message) in deferred.items():
            self.on_ack(self._core.peers[peer_id], cid, message)

    def is_refused(self) -> bool:
        """True if most voters lack disk space for their next entries. Nothing can be committed then, not even a delete.
        It can once one of these voters leads."""
        refusing = {peer.id for peer in self._membership.followers if peer.disk_full_refusals >= DISK_FULL_REFUSALS_MAX}
        return bool(refusing) and 2 * len(refusing & self._membership.voters) > len(self._membership.voters)

    def forget(self, peer_id: str) -> None:
        """Drops deferred acknowledgements of a closed connection."""
        self._deferred.pop(peer_id, None)

    def _on_new_term(self) -> None:
        self._term, self.left = self._core.journal.term, True
        for peer in self._membership.followers:
            peer.reset()
        self._deferred = {}

    @property
    def may_go_on(self) -> bool:
        """True if followers that were not sent everything can take more now."""
        return self._core.engine.is_leader and self.has_room()

    def has_room(self) -> bool:
        """True if some follower can take entries that it was not sent yet."""
        core = self._core
        last = core.journal.last_index
        for peer in self._membership.followers:
            if (
                peer.cid is not None
                and core.engine.next_index[peer.node] <= last
                and not peer.is_full(core.settings.window_bytes)
                and core.io.now() >= peer.retry_append_at
                and not self.installer.is_needed_by(peer)
            ):
                return True
        return False

"""Tracks the periods during which this node cannot reach other members.

A member that stays unreachable for `LOST_AFTER_S` is reported with the event `node.lost`, and with `node.back` when
it returns. Nodes forget these local events when they stop, so the leader also writes longer absences to the log after
they have ended.
"""

from collections import deque
from collections.abc import Callable, Iterable
from typing import Final

from lastgood_server.cluster.consensus.replica import PeerStatus
from lastgood_server.node.log.commands import AbsenceOp

# Shorter gaps are ignored, such as a reconnect or a member that starts at the same time as this one.
LOST_AFTER_S: Final = 2.0
# Shorter absences are not written to the log, so that an unstable network does not displace all other events.
LOGGED_ABSENCE_S_MIN: Final = 5.0
ENDED_RETENTION_S: Final = 30.0  # how long an ended absence waits for this node to become the leader and log it
ENDED_ABSENCES_MAX: Final = 16


class AbsenceTracker:
    """Reports members that become unreachable or return. It must be used on the event loop's thread.

    `emit(type, **fields)` publishes a node-local event.
    """

    def __init__(self, emit: Callable[..., None]) -> None:
        self._emit = emit
        self._unreachable_since_s: dict[str, float] = {}  # by member ID
        self._loss_reasons: dict[str, str | None] = {}  # has an entry for each member that was reported as lost
        self._ended_absences: deque[tuple[float, AbsenceOp]] = deque(maxlen=ENDED_ABSENCES_MAX)  # with their end times

    def check(self, peers: Iterable[PeerStatus], now_s: float) -> None:
        for peer in peers:
            if peer.reachable:
                self._on_reachable(peer, now_s)
            else:
                self._on_unreachable(peer, now_s)

    def _on_reachable(self, peer: PeerStatus, now_s: float) -> None:
        absent_s = now_s - self._unreachable_since_s.pop(peer.id, now_s)
        if peer.id in self._loss_reasons:
            reason = self._loss_reasons.pop(peer.id)
            self._emit("node.back", member=peer.id, away_s=round(absent_s, 1))
            if absent_s >= LOGGED_ABSENCE_S_MIN:
                self._ended_absences.append((now_s, AbsenceOp(peer.id, round(absent_s * 1000), reason)))

    def _on_unreachable(self, peer: PeerStatus, now_s: float) -> None:
        since_s = self._unreachable_since_s.setdefault(peer.id, now_s)
        if now_s - since_s >= LOST_AFTER_S and peer.id not in self._loss_reasons:
            self._loss_reasons[peer.id] = peer.problem
            self._emit("node.lost", member=peer.id, reason=peer.problem)

    def take_ended(self, now_s: float) -> list[AbsenceOp]:
        """Removes and returns the absences that ended recently, for the leader to write to the log."""
        absences = [absence for ended_s, absence in self._ended_absences if now_s - ended_s < ENDED_RETENTION_S]
        self._ended_absences.clear()
        return absences

"""Compares the states of all nodes: the leader proposes audits, and each node tells the others its digest at that
entry.

A node that differs from a majority discards its state (`lost_state.py`) and copies another one. If states differ and no
majority agrees, there is no way to tell which one is right: all nodes log it and continue.
"""

from __future__ import annotations

import asyncio
from collections import Counter, OrderedDict, deque
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from typing import Final

from lastgood_server.cluster.consensus.replica import Replica
from lastgood_server.cluster.service.status.feed import EventFeed
from lastgood_server.cluster.service.writing.pipeline import WritePipeline
from lastgood_server.cluster.storage.lost_state import DIVERGED, LostState
from lastgood_server.cluster.telemetry.logs import get_log
from lastgood_server.cluster.telemetry.metrics import Metrics
from lastgood_server.node.log.commands import Audit
from lastgood_server.node.machine import StateMachine
from lastgood_server.node.state.audit import Auditor
from lastgood_server.node.state.roots import Task
from lastgood_server.wal.checks import FailStop

log = get_log("cluster.audit")

LOOK_S: Final = 0.25
# Part of the interval for each changed space: its next write copies a page, and all pages are hashed.
SPACE_S: Final = 0.005
KEPT: Final = 64  # audits whose digests are kept; a node with a larger lag compares at a later one
SETTLED_S: Final = 10.0  # after this time, missing nodes are ignored
DIVERGENCES_MAX: Final = 3  # within DIVERGENCES_S
DIVERGENCES_S: Final = 600.0

AGREES: Final = "agrees"
DIVERGES: Final = "diverges"
OTHERS_DIFFER: Final = "others differ"
UNDECIDED: Final = "undecided"


def judge(
    digests: Mapping[str, bytes], me: str, leader: str | None, voters: Collection[str], *, settled: bool
) -> tuple[str, bytes]:
    """Judges this node's state by the known digests. Returns the verdict and the right digest. Pure.

    A majority of all voters decides. If there is none once all have reported or are no longer waited for (`settled`),
    the leader's digest counts, provided that all other voters agree with it, at least one besides the leader, and none
    with this node.
    """
    mine = digests[me]
    counted = Counter(digest for name, digest in digests.items() if name in voters)
    if set(digests.values()) == {mine}:
        return AGREES, mine
    most, count = counted.most_common(1)[0] if counted else (mine, 0)
    if 2 * count > len(voters):
        return (OTHERS_DIFFER if most == mine else DIVERGES), most
    others = {name: digest for name, digest in digests.items() if name != me and name in voters}
    led = others.get(leader or "")
    if (
        (settled or digests.keys() >= set(voters))
        and led is not None
        and len(others) > 1
        and set(others.values()) == {led}
    ):
        return DIVERGES, led
    return UNDECIDED, most


def interval_for(spaces: int, interval_s: float) -> float:
    """Returns the seconds between two audits, for so many changed spaces."""
    return max(interval_s, spaces * SPACE_S)


@dataclass
class _Round:
    begun_s: float
    digests: dict[str, bytes] = field(default_factory=dict)
    told: str = AGREES
    is_settled: bool = False  # judged without the missing nodes, and no digest has come since


class Auditing:
    """Audits of one node. Loop thread only. `on_fatal`: ends the node if its state differs again and again, because
    copying others would hide the cause."""

    def __init__(
        self,
        *,
        node_id: str,
        interval_s: float,
        bytes_max: int,
        replica: Replica,
        machine: StateMachine,
        metrics: Metrics,
        feed: EventFeed,
        lost_state: LostState,
        submit: Callable[[Task], object],
        post: Callable[[Task], object],
        now: Callable[[], float],
        on_fatal: Callable[[BaseException], None],
    ) -> None:
        self._me, self._interval_s, self._bytes_max = node_id, interval_s, bytes_max
        self._replica, self._machine, self._metrics, self._feed = replica, machine, metrics, feed
        self._lost, self._now, self._on_fatal = lost_state, now, on_fatal
        self._rounds: OrderedDict[int, _Round] = OrderedDict()
        self._diverged_s: deque[float] = deque(maxlen=DIVERGENCES_MAX)
        self._last_s, self._bytes_at = now(), 0
        self._discarded_to = 0  # audits up to this index belong to a discarded state
        machine.audit_with(Auditor(submit, post, self._known))
        replica.core.on_audit = self._heard

    async def run(self, pipeline: WritePipeline) -> None:
        """Proposes audits until cancelled, if this node leads and something was applied since the last one."""
        if not self._interval_s:
            return
        open_one: list[bool] = []
        while True:
            await asyncio.sleep(min(LOOK_S, self._interval_s))
            self._settle()
            if open_one or not self._is_due():
                continue
            open_one.append(True)
            pipeline.submit(Audit(), 0, lambda outcome: open_one.clear())
            self._last_s, self._bytes_at = self._now(), self._machine.applied_bytes

    def _is_due(self) -> bool:
        machine, replica = self._machine, self._replica
        if replica.role != "leader" or not replica.accepting_writes or machine.applied_index <= machine.audited_index:
            return False
        grown = machine.applied_bytes - self._bytes_at
        passed_s = self._now() - self._last_s
        return passed_s >= interval_for(machine.unaudited, self._interval_s) or grown >= self._bytes_max

    # ------------------------------------------------------------ comparing

    def state_lost(self) -> None:
        """Forgets all audits so far, because they belong to a discarded state."""
        self._discarded_to = self._machine.audited_index
        self._rounds.clear()

    def _known(self, index: int, digest: bytes | None) -> None:
        """Handles this node's own digest."""
        if digest is None:
            log.warning("audit.left_out", index=index)
            self._machine.forget_audits()
            return
        if self._replica.state_invalid or index <= self._discarded_to:
            return  # of a state that was discarded meanwhile
        self._metrics.add("audits")
        self._replica.core.tell_audit(index, digest)
        self._note(index, self._me, digest)

    def _heard(self, peer: str, index: int, digest: bytes) -> None:
        self._note(index, peer, digest)

    def _note(self, index: int, name: str, digest: bytes) -> None:
        known = self._rounds.get(index)
        if known is None:
            known = self._rounds[index] = _Round(self._now())
            while len(self._rounds) > KEPT:
                self._rounds.popitem(last=False)
        known.digests[name], known.is_settled = digest, False
        self._compare(index, known, settled=False)

    def _settle(self) -> None:
        """Decides old audits without the nodes that have not reported in time."""
        for index, known in list(self._rounds.items()):
            if not known.is_settled and self._now() - known.begun_s >= SETTLED_S:
                known.is_settled = self._me in known.digests and not self._replica.state_invalid
                self._compare(index, known, settled=True)

    def _compare(self, index: int, known: _Round, *, settled: bool) -> None:
        if self._me not in known.digests or self._replica.state_invalid:
            return
        voters = self._replica.core.membership.voters
        verdict, right = judge(known.digests, self._me, self._replica.leader, voters, settled=settled)
        if verdict == AGREES:
            if len(known.digests) > 1:
                self._metrics.set("audit_index", max(index, self._metrics.gauges["audit_index"]))
        elif verdict == UNDECIDED and not settled and not voters <= known.digests.keys():
            return  # the missing voters may decide
        elif verdict != known.told:
            known.told = verdict
            self._tell(index, known, verdict, right)

    def _tell(self, index: int, known: _Round, verdict: str, right: bytes) -> None:
        shown = {name: digest.hex() for name, digest in sorted(known.digests.items())}
        mine = known.digests[self._me]
        if verdict == OTHERS_DIFFER:
            wrong = [name for name, digest in sorted(known.digests.items()) if digest != right]
            log.warning("audit.others_differ", index=index, nodes=wrong, digests=shown)
        elif verdict == UNDECIDED:
            self._metrics.add("audits_undecided")
            log.error("audit.no_majority", index=index, digests=shown)
        else:
            self._metrics.add("audits_diverged")
            self._feed.add_own("node.diverged", index=index, expected=right.hex(), found=mine.hex())
            self._diverged(index, right, mine)

    def _diverged(self, index: int, right: bytes, mine: bytes) -> None:
        reason = f"at index {index} the state had digest {mine.hex()}, but the other nodes had {right.hex()}"
        log.error("node.diverged", index=index, expected=right.hex(), found=mine.hex())
        now = self._now()
        often = len(self._diverged_s) == DIVERGENCES_MAX and now - self._diverged_s[0] < DIVERGENCES_S
        self._diverged_s.append(now)
        self._lost.lose(DIVERGED, reason)
        if often:
            self._on_fatal(FailStop("the state of this node has diverged repeatedly", newest=reason))

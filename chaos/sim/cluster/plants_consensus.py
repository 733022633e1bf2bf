"""Planted bugs in consensus: nodes promise, count, believe or forward something too early."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import lastgood_server.cluster.service.writing.pipeline
from lastgood_server.chaos.sim.cluster import guards
from lastgood_server.chaos.sim.cluster.patches import Patches
from lastgood_server.chaos.sim.cluster.planting import (
    BUSY,
    CRASHES,
    DEPOSED,
    LEADERS,
    PATIENT,
    planted,
)
from lastgood_server.chaos.sim.disk import SimFile
from lastgood_server.cluster.answer import Answer
from lastgood_server.cluster.consensus.core import ConsensusCore
from lastgood_server.cluster.consensus.seams import Unknown
from lastgood_server.cluster.service.service import NodeService
from lastgood_server.cluster.service.writing.pipeline import NOT_LEADER


@planted("consensus", CRASHES)
def no_barrier(patches: Patches) -> None:
    """Votes and acknowledgements leave before they are durable."""
    guards.barrier(patches)
    guards.self_durable(patches)


@planted("consensus", CRASHES)
def no_fsync(patches: Patches) -> None:
    """The disk says yes and forgets at a power cut."""
    patches.set(SimFile, "fdatasync", lambda self: self._check())


@planted("consensus", DEPOSED)
def old_terms(patches: Patches) -> None:
    """Acknowledgements of older terms and connections count."""
    guards.terms(patches)
    guards.epochs(patches)


@planted("consensus", LEADERS)
def no_clamp(patches: Patches) -> None:
    """The leader's commit index is taken for entries that were not compared."""
    deliver = ConsensusCore.deliver_append

    def believing(
        self: ConsensusCore, peer: Any, message: Any, about: Any, entries: Any, commit_cap: int, prev: int | None = None
    ) -> None:
        deliver(self, peer, message, about, entries, 1 << 60, prev)

    patches.set(ConsensusCore, "deliver_append", believing)


@planted("service", {"deaf": 1.0, "mend": 0.3}, sizes={**PATIENT, "think_s": 0.02})
def unknown_refused(patches: Patches) -> None:
    """A write whose leader was lost is said to have been refused."""
    refusal = lastgood_server.cluster.service.writing.pipeline._refusal

    def sure(proposal: Any) -> Any:
        return NOT_LEADER if isinstance(proposal, Unknown) else refusal(proposal)

    patches.set(lastgood_server.cluster.service.writing.pipeline, "_refusal", sure)


@planted("service", LEADERS, sizes=BUSY)
def sent_again(patches: Patches) -> None:
    """A passed-on write of unknown outcome is sent again without a key."""
    change = NodeService._run_on_leader

    def stubborn(
        self: NodeService, op: str, handler: Any, args: Any, reply: Callable[[Answer], None], forwarded: bool
    ) -> None:
        def maybe_again(answer: Answer) -> None:
            if answer.status == 504:
                change(self, op, handler, args, reply, forwarded)
            else:
                reply(answer)

        change(self, op, handler, args, maybe_again, forwarded)

    patches.set(NodeService, "_run_on_leader", stubborn)

"""Planted bugs in consensus and request forwarding. Each docstring describes the faulty behaviour.

`@planted(group, fault weights, sizes=overrides of Scenario fields)` registers a bug for `--plant`, under the name of
its function. The weights and overrides steer a run towards the bug.
"""

from collections.abc import Callable
from typing import Any

import lastgood_server.cluster.service.writing.pipeline
from lastgood_server.chaos.sim.cluster import guards
from lastgood_server.chaos.sim.cluster.patches import Patches
from lastgood_server.chaos.sim.cluster.planting import (
    BUSY_CLIENTS,
    CRASHES,
    LEADER_FAULTS,
    LEADER_MOVES,
    LONG_CLIENT_TIMEOUTS,
    planted,
)
from lastgood_server.chaos.sim.disk import SimFile
from lastgood_server.cluster.answer import Answer
from lastgood_server.cluster.consensus.core import ConsensusCore
from lastgood_server.cluster.consensus.seams import Unknown
from lastgood_server.cluster.consensus.wire import Wire
from lastgood_server.cluster.service.service import NodeService
from lastgood_server.cluster.service.writing.pipeline import NOT_LEADER

OUTCOME_UNKNOWN_STATUS = 504


@planted("consensus", CRASHES)
def no_barrier(patches: Patches) -> None:
    """Votes and acknowledgements are sent before they are durable."""
    guards.send_before_durable(patches)
    guards.count_leader_before_durable(patches)


@planted("consensus", CRASHES)
def early_ack(patches: Patches) -> None:
    """A follower acknowledges entries before it has synced them. Votes and the leader's own copy wait as usual."""
    queue = Wire._queue

    def queue_without_waiting(self: Wire, peer: Any, required_lsn: int, message: Any) -> None:
        is_acknowledgement = message["type"] == "next_node_idx"
        queue(self, peer, 0 if is_acknowledgement else required_lsn, message)

    patches.set(Wire, "_queue", queue_without_waiting)


@planted("consensus", CRASHES)
def no_fsync(patches: Patches) -> None:
    """The disk reports a successful sync, but loses the data in a power cut."""
    patches.set(SimFile, "fdatasync", lambda self: self._check())


@planted("consensus", LEADER_MOVES)
def old_terms(patches: Patches) -> None:
    """Acknowledgements from earlier terms and connections count towards the quorum."""
    guards.accept_acks_of_any_term(patches)
    guards.accept_replaced_connections(patches)


@planted("consensus", LEADER_FAULTS)
def no_clamp(patches: Patches) -> None:
    """A follower accepts the leader's commit index for entries that it has not compared with the leader's."""
    deliver = ConsensusCore.deliver_append

    def deliver_without_limit(
        self: ConsensusCore,
        peer: Any,
        message: Any,
        context: Any,
        entries: Any,
        commit_index_max: int,
        prev_index: int | None = None,
    ) -> None:
        deliver(self, peer, message, context, entries, guards.UNREACHABLE_INDEX, prev_index)

    patches.set(ConsensusCore, "deliver_append", deliver_without_limit)


# "deaf" blocks all traffic to the leader, and "mend" heals the network.
@planted("service", {"deaf": 1.0, "mend": 0.3}, sizes={**LONG_CLIENT_TIMEOUTS, "think_s": 0.02})
def unknown_refused(patches: Patches) -> None:
    """A write whose outcome is unknown after the loss of its leader is reported as refused."""
    refusal = lastgood_server.cluster.service.writing.pipeline._refusal

    def refuse_unknown(proposal: Any) -> Any:
        return NOT_LEADER if isinstance(proposal, Unknown) else refusal(proposal)

    patches.set(lastgood_server.cluster.service.writing.pipeline, "_refusal", refuse_unknown)


@planted("service", LEADER_FAULTS, sizes=BUSY_CLIENTS)
def sent_again(patches: Patches) -> None:
    """A forwarded write with an unknown outcome is retried without an idempotency key."""
    run_on_leader = NodeService._run_on_leader

    def run_with_retry(
        self: NodeService, op: str, handler: Any, args: Any, reply: Callable[[Answer], None], forwarded: bool
    ) -> None:
        def retry_if_unknown(response: Answer) -> None:
            if response.status == OUTCOME_UNKNOWN_STATUS:
                run_on_leader(self, op, handler, args, reply, forwarded)
            else:
                reply(response)

        run_on_leader(self, op, handler, args, retry_if_unknown, forwarded)

    patches.set(NodeService, "_run_on_leader", run_with_retry)

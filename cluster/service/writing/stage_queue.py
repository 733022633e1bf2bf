"""Schedules large transactions on the leader, and removes the staged parts of those that fail.

All large transactions share the write queue and the staging area of the replicated state. If many ran concurrently,
they would fill both with parts, and none would commit before its client timed out. A transaction is therefore *queued*
until one of SLOTS_MAX slots is free, or refused shortly before its request would time out. It is then *running* until
it is committed or abandoned.

A *stage* holds the parts of one transaction (staging.py). A stage that belongs to no running transaction, as after a
refusal or the failure of a node, will never be committed. Its parts are dropped through the log.
"""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from typing import Final

import msgspec

from lastgood_server.cluster.answer import Answer, ProblemError, Reply
from lastgood_server.cluster.config import NodeConfig
from lastgood_server.cluster.consensus.replica import Replica
from lastgood_server.cluster.service.writing.pipeline import WritePipeline
from lastgood_server.cluster.service.writing.staging import PART_BYTES, send_parts, split_into_parts, staging_error
from lastgood_server.cluster.threads import await_callback
from lastgood_server.node.log import commands as ops
from lastgood_server.node.log.commands import StagePart, make_drop_stage_op
from lastgood_server.node.log.results import Outcome, Refusal
from lastgood_server.node.machine import StateMachine

SLOTS_MAX: Final = 2  # one transaction keeps the log busy; the second proceeds if the sender of the first one fails
# Transactions whose commit is deferred give up their slots, as long as the staging area keeps enough capacity for
# SLOTS_MAX other transactions and for the rollback.
DEFERRED_BYTES_MAX: Final = 48 << 20
IDLE_S_MAX: Final = 20.0  # if no part arrives for this long, the sending node is assumed to have failed
WAIT_FRACTION: Final = 0.8  # a part waits for this fraction of the request timeout, so its client still gets a response
RETRY_DELAY_S: Final = 0.05  # applies when the write queue was full

OutcomeReply = Callable[[Outcome], None]


@dataclass
class _StagedTransaction:
    """The progress of one large transaction."""

    last_activity_s: float  # when it arrived, or when its last part completed
    in_flight: int = 0  # the parts and commits that have been submitted and have no outcome yet
    staged_bytes: int = 0
    has_slot: bool = True  # whether it counts toward SLOTS_MAX while it is running
    waiting_parts: list[tuple[StagePart, OutcomeReply]] = field(default_factory=list)


class StageQueue:
    """Limits how many large transactions run at a time, and drops the parts of failed ones. Loop thread only."""

    def __init__(self, *, config: NodeConfig, machine: StateMachine, pipeline: WritePipeline, replica: Replica) -> None:
        self._config = config
        self._machine = machine
        self._pipeline = pipeline
        self._replica = replica
        self._running: dict[str, _StagedTransaction] = {}  # by stage name
        self._queue: dict[str, _StagedTransaction] = {}  # by stage name, oldest first
        self._dropping: set[str] = set()  # the stages whose removal has been submitted
        self._stage_count = 0
        self._wait_s_max = WAIT_FRACTION * config.request_timeout_ms / 1000

    async def run(self, tx: ops.Tx, commit: Callable[[ops.Tx, Reply], None], reply: Reply, *, prefix: str = "") -> None:
        """Stages `tx.writes` in parts, then calls `commit` with a transaction that refers to the stage.

        If a part is refused, replies with an error instead. The name of the stage starts with `prefix`.
        """
        stage = self._new_name(prefix)
        parts = split_into_parts(tx.writes, self._config.batch_bytes_max)
        part_refusal = await send_parts(parts, partial(self._send_part, stage))
        if part_refusal is not None:
            self.end(stage)
            reply(staging_error(part_refusal))
            return
        commit(msgspec.structs.replace(tx, writes=[], stage=stage, stage_parts=len(parts)), reply)

    @contextmanager
    def reserve_stage(self) -> Iterator[str]:
        """Yields the name of a stage that neither waits for other transactions nor expires.

        It is meant for the one rollback that is deferring writes, because those transactions may be waiting for it.
        """
        stage = self._new_name(ops.ROLLBACK_STAGING_PREFIX)
        self._running[stage] = _StagedTransaction(_now_s(), in_flight=1, has_slot=False)
        try:
            yield stage
        finally:
            self.end(stage)

    async def fill(self, stage: str, content: bytes) -> int:
        """Stages content in a reserved stage, and returns the number of parts. Raises ProblemError."""
        # Small parts let the writes to other spaces pass between them.
        parts = split_into_parts([(0, memoryview(content))], min(PART_BYTES, self._config.batch_bytes_max))
        if (part_refusal := await send_parts(parts, partial(self._send_part, stage))) is not None:
            raise ProblemError.from_response(staging_error(part_refusal))
        return len(parts)

    def _new_name(self, prefix: str) -> str:
        """Returns a stage name that is unique in the cluster, because a term has only one leader."""
        self._stage_count += 1
        return f"{prefix}{self._replica.term}.{self._config.id}.{self._stage_count}"

    def release_slot(self, stage: str) -> None:
        """Lets another transaction proceed while the commit of this one is deferred."""
        if (transaction := self._running.get(stage)) is None:
            return
        deferred_bytes = sum(
            other.staged_bytes
            for name, other in self._running.items()
            if not other.has_slot and not name.startswith(ops.ROLLBACK_STAGING_PREFIX)
        )
        if deferred_bytes + transaction.staged_bytes <= DEFERRED_BYTES_MAX:
            transaction.has_slot = False
            self._start_next()

    async def _send_part(self, stage: str, part_number: int, writes: list[tuple[int, memoryview]]) -> Outcome:
        return await await_callback(partial(self.add_part, ops.StagePart(stage, part_number, writes)))

    def add_part(self, part: StagePart, reply: OutcomeReply) -> None:
        """Submits a part as soon as its transaction may proceed."""
        transaction = self._running.get(part.stage)
        if transaction is not None:
            self._submit_part(transaction, part, reply, _now_s() + self._wait_s_max)
            return
        self._queue.setdefault(part.stage, _StagedTransaction(_now_s())).waiting_parts.append((part, reply))
        self._start_next()

    def commit(self, stage: str, submit: Callable[[Reply], None], reply: Reply) -> None:
        """Submits the commit, retrying while the write queue is full. Then removes the stage and replies."""
        transaction = self._running.get(stage)
        if transaction is not None:
            transaction.in_flight += 1
        deadline_s = _now_s() + self._wait_s_max

        def on_response(response: Answer) -> None:
            # If apply has refused the transaction, it has also deleted the parts, so a retry cannot succeed.
            has_parts = stage in self._machine.cluster_reader.stages
            if response.status == 429 and has_parts and _now_s() < deadline_s:
                asyncio.get_running_loop().call_later(RETRY_DELAY_S, submit, on_response)
            else:
                self.end(stage)
                reply(response)

        submit(on_response)

    def end(self, stage: str) -> None:
        """Removes a stage with its parts, refuses its waiting parts, and lets the next transaction proceed."""
        self._running.pop(stage, None)
        queued_transaction = self._queue.pop(stage, None)
        if queued_transaction is not None:
            self._refuse_waiting_parts(queued_transaction, "the transaction was abandoned")
        self._drop_parts(stage)
        self._start_next()

    def expire_stages(self) -> None:
        """Refuses transactions that have waited too long, and drops orphaned parts. Runs periodically on every node."""
        now_s = _now_s()
        is_leader = self._replica.role == "leader"
        for stage, transaction in list(self._queue.items()):
            if not is_leader or now_s - transaction.last_activity_s > self._wait_s_max:
                del self._queue[stage]
                waited_s = now_s - transaction.last_activity_s
                self._refuse_waiting_parts(
                    transaction, f"timed out waiting for other large transactions after {waited_s:.1f} s"
                )
        if not is_leader:
            self._running.clear()
            return
        for stage, transaction in list(self._running.items()):
            if not transaction.in_flight and now_s - transaction.last_activity_s > IDLE_S_MAX:
                self.end(stage)
        for stage in list(self._machine.cluster_reader.stages):
            if stage not in self._running:
                self._drop_parts(stage)

    def _refuse_waiting_parts(self, transaction: _StagedTransaction, detail: str) -> None:
        for _, reply in transaction.waiting_parts:
            reply(Refusal("rate_limited", detail))

    def _start_next(self) -> None:
        while self._queue and sum(transaction.has_slot for transaction in self._running.values()) < SLOTS_MAX:
            stage, transaction = next(iter(self._queue.items()))
            del self._queue[stage]
            self._running[stage] = transaction
            waiting_parts = transaction.waiting_parts
            transaction.waiting_parts = []
            for part, reply in waiting_parts:
                self._submit_part(transaction, part, reply, _now_s() + self._wait_s_max)

    def _submit_part(
        self, transaction: _StagedTransaction, part: StagePart, reply: OutcomeReply, deadline_s: float
    ) -> None:
        transaction.in_flight += 1
        part_bytes = sum(len(block) for _, block in part.writes)

        def on_outcome(outcome: Outcome) -> None:
            transaction.in_flight -= 1
            transaction.last_activity_s = _now_s()
            is_rate_limited = type(outcome) is Refusal and outcome.code == "rate_limited"
            if is_rate_limited and transaction.last_activity_s < deadline_s:
                # This transaction has begun, so others must not displace it: all its earlier parts would be wasted.
                asyncio.get_running_loop().call_later(
                    RETRY_DELAY_S, self._submit_part, transaction, part, reply, deadline_s
                )
            else:
                transaction.staged_bytes += part_bytes
                reply(outcome)

        self._pipeline.submit(part, part_bytes, on_outcome)

    def _drop_parts(self, stage: str) -> None:
        if stage in self._machine.cluster_reader.stages and stage not in self._dropping:
            self._dropping.add(stage)
            self._pipeline.submit(make_drop_stage_op(stage), 0, lambda outcome: self._dropping.discard(stage))


def _now_s() -> float:
    return asyncio.get_running_loop().time()

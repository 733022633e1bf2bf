"""Executes every operation of the API: through the log, from this node's own state, or on the leader.

All calls go through `dispatch`. It answers exactly once and never raises. Frequent writes take no task of their own.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator, Callable, Coroutine
from functools import partial
from typing import Any, Final

from msgspec import UNSET

from lastgood import requests
from lastgood.answers import ClusterTime
from lastgood.api import OPERATIONS
from lastgood.api.operation import TX_BYTES_MAX, TX_RANGES_MAX
from lastgood_server.cluster.answer import Answer, CommitStaged, PassedPart, ProblemError, Reply, problem
from lastgood_server.cluster.security.tokens import Prefixes
from lastgood_server.cluster.service import conditions
from lastgood_server.cluster.service.conditions import refusal
from lastgood_server.cluster.service.fleet import FleetView
from lastgood_server.cluster.service.limited import Limited
from lastgood_server.cluster.service.parts import NodeParts
from lastgood_server.cluster.service.peers.leadership import LeaderWaits
from lastgood_server.cluster.service.peers.members import MemberChanges
from lastgood_server.cluster.service.peers.skips import halted_text
from lastgood_server.cluster.service.reading.barrier import Barrier
from lastgood_server.cluster.service.reading.keys import KeyReads
from lastgood_server.cluster.service.reading.reads import Reads
from lastgood_server.cluster.service.reading.watches import Watches
from lastgood_server.cluster.service.rollback.changes import ChangeReads
from lastgood_server.cluster.service.rollback.keys import KeyRollbacks
from lastgood_server.cluster.service.rollback.many import Rollbacks
from lastgood_server.cluster.service.rollback.one_space import OneSpace
from lastgood_server.cluster.service.rollback.searches import Searches
from lastgood_server.cluster.service.saved.states import States
from lastgood_server.cluster.service.status.events import EventReads
from lastgood_server.cluster.service.status.measured import MEASURED, measured
from lastgood_server.cluster.service.status.samples import Samples
from lastgood_server.cluster.service.status.views import Views
from lastgood_server.cluster.service.writing.gate import Gate
from lastgood_server.cluster.service.writing.holders import Holding
from lastgood_server.cluster.service.writing.staging import StageQueue, StageSender, tx_of_commit
from lastgood_server.cluster.service.writing.write_leases import Leasing
from lastgood_server.cluster.service.writing.writes import Writes
from lastgood_server.cluster.telemetry.logs import get_log
from lastgood_server.node.log.commands import StagePart, Tx
from lastgood_server.node.log.levels import AUTHORS, HOLDERS
from lastgood_server.node.log.results import Refusal
from lastgood_server.node.pages.damage import LocalCorruption
from lastgood_server.wal.checks import Corrupt

log = get_log("cluster.service")
Handler = Callable[[Any, Reply], Coroutine[Any, Any, None] | asyncio.Future[Any] | None]

NO_LVC: Final = 2**63 - 1  # version that no space ever has
# Writes that are refused first under overload. Others may free disk space.
DATA_WRITES: Final = frozenset({"putData", "postTx", "putSpace", "postKeys"})
RANGE_BYTES: Final = 16  # that a written range adds to a command besides its data, at most
CONDITION_BYTES: Final = 18  # that the expected version of a page adds
RANGES_A_TICK_MAX: Final = 1024  # more of them would hold the event loop up
CLUSTER_WAIT_S: Final = 1.0  # for the leader's view of the cluster


class NodeService:
    """All operations of one node. Called only on the event loop."""

    def __init__(self, parts: NodeParts) -> None:
        self._parts = parts
        config, machine, replica, pipeline = parts.config, parts.machine, parts.replica, parts.pipeline
        barrier = self._barrier = Barrier(
            config=config, lost_state=parts.lost_state, machine=machine, repairs=parts.repairs, replica=replica
        )
        self._gate = Gate(barrier, machine=machine, pipeline=pipeline, replica=replica, succession=parts.succession)
        self.fleet = FleetView(
            barrier,
            addresses=parts.addresses,
            config=config,
            forwarder=parts.forwarder,
            machine=machine,
            phase=parts.phase,
            replica=replica,
        )
        self._reads = Reads(
            barrier,
            self.fleet,
            self._spawn,
            archivist=parts.archivist,
            config=config,
            machine=machine,
            peer_history=parts.peer_history,
            repairs=parts.repairs,
            replica=replica,
            roster=parts.roster,
            timeline=parts.timeline,
        )
        self._holding = Holding(barrier, holders=parts.holders, machine=machine, replica=replica)
        self.leader_waits = LeaderWaits(phase=parts.phase, replica=replica, succession=parts.succession)
        self._keys = KeyReads(barrier, self._reads.sliced, machine=machine)
        self._watches = Watches(barrier, machine=machine)
        self.views = Views(
            addresses=parts.addresses,
            archivist=parts.archivist,
            config=config,
            disks=parts.disks,
            lost_state=parts.lost_state,
            machine=machine,
            metrics=parts.metrics,
            phase=parts.phase,
            reachability=parts.reachability,
            repairs=parts.repairs,
            replica=replica,
            roster=parts.roster,
            skips=parts.skips,
            succession=parts.succession,
            transfers=parts.transfers,
        )
        self._events = EventReads(barrier, feed=parts.feed, machine=machine, replica=replica)
        # Called by the API to report its clients.
        self.add_holder, self.wrote, self.left = (
            parts.holder_connections.add,
            parts.writers.wrote,
            parts.writers.left,
        )
        self._writes = Writes(
            levels=parts.levels,
            machine=machine,
            pipeline=pipeline,
            replica=replica,
            session_rng=parts.session_rng,
            write_leases=parts.write_leases,
            writers=parts.writers,
        )
        self._staging = StageQueue(config=config, machine=machine, pipeline=pipeline, replica=replica)
        self._searches = Searches(parts.search_sandbox)
        one_space = OneSpace(
            self._reads,
            self._writes,
            levels=parts.levels,
            machine=machine,
            pipeline=pipeline,
            rng=parts.rng,
            timeline=parts.timeline,
        )
        many = Rollbacks(
            self._reads,
            self._writes,
            self._staging,
            self._searches,
            self._spawn,
            archivist=parts.archivist,
            config=config,
            levels=parts.levels,
            machine=machine,
            pipeline=pipeline,
            replica=replica,
            timeline=parts.timeline,
        )
        keys = KeyRollbacks(self._reads, self._writes, levels=parts.levels, machine=machine, timeline=parts.timeline)
        members = MemberChanges(
            config=config, forwarder=parts.forwarder, machine=machine, replica=replica, roster=parts.roster
        )
        leasing = Leasing(barrier, machine=machine, replica=replica, write_leases=parts.write_leases)
        self._stage_sender = StageSender(config=config, forwarder=parts.forwarder, replica=replica)
        age_ms = config.queue_age_ms_max
        self._overloaded = problem(
            "rate_limited", f"queued writes have waited for more than {age_ms} ms, that is the limit"
        )
        self._tasks: dict[asyncio.Task[None], None] = {}
        self._on_leader: dict[str, Handler] = {
            "postTx": self._post_tx,
            "stagePart": self._stage_part,
            "commitStaged": self._commit_staged,
            "reportHolders": self._holding.report_holders,
            "reportWriters": self._writes.report_writers,
            **_handlers(self._writes, one_space, many, keys, self._holding, members, leasing),
        }
        self._states = States(
            barrier,
            self._gate,
            self._reads,
            self.dispatch,
            self._writes.submit_tx,
            self._start,
            config=config,
            machine=machine,
            replica=replica,
        )
        self._samples = Samples(
            feed=parts.feed,
            machine=machine,
            metrics=parts.metrics,
            phase=parts.phase,
            replica=replica,
            transfers=parts.transfers,
        )
        changes = ChangeReads(
            self._reads, self._searches, archivist=parts.archivist, machine=machine, timeline=parts.timeline
        )
        self._local = _handlers(
            self._reads,
            self._keys,
            self._watches,
            self._states,
            self.views,
            self._events,
            self._samples,
            changes,
            self.leader_waits,
        )
        self._limited = Limited(barrier, self.dispatch, levels=parts.levels, machine=machine)
        self._dry_runs: dict[str, Handler] = {
            "postRollback": one_space.dry_run,
            "postRollbacks": many.post_rollbacks,
        }

    def dispatch(self, op: str, args: Any, reply: Reply, *, forwarded: bool = False) -> asyncio.Future[Any] | None:
        """Executes the operation `op` (an operationId). Types and form of the arguments are already checked.

        Calls `reply` exactly once, now or later on the loop, and never raises. `forwarded`: another node has passed the
        request on, and this one must not pass it on again. Returns a future if the request only waits for a change. The
        caller cancels it when the client disconnects, and then `reply` is not called.
        """
        if op in MEASURED and not getattr(args, "dry_run", False):
            reply = measured(self._parts.metrics, op, reply, leads=self._parts.replica.role == "leader")
        return self._dispatch(op, args, reply, forwarded)

    def dispatch_limited(self, prefixes: Prefixes, args: Any, reply: Reply) -> asyncio.Future[Any] | None:
        """Like `dispatch`, for a token that is limited to prefixes. The names in the request are already checked."""
        waiting = self._limited.dispatch(prefixes, args, reply)
        return self._start(args.operation.id, waiting, reply) if isinstance(waiting, Coroutine) else waiting

    def _dispatch(self, op: str, args: Any, reply: Reply, forwarded: bool) -> asyncio.Future[Any] | None:
        try:
            if op == "postTx" and self._gate.is_clear():
                self._post_tx(args, reply)
                return None
            if op in self._dry_runs and args.dry_run:
                return self._start(op, self._dry_run(op, args, reply), reply)
            local = self._local.get(op)
            if op == "getSpace" and args.holder is not None:  # only the leader knows which holders are alive
                self._change(op, self._holding.settled_space, args, reply, forwarded)
            elif local is not None:
                if (waiting := local(args, reply)) is None:
                    return None
                return self._start(op, waiting, reply) if isinstance(waiting, Coroutine) else waiting
            elif op == "getCluster":
                self._cluster(args, reply, forwarded)
            elif op == "skipEntry":
                self._start(op, self._parts.skips.skip_entry(args, reply, forwarded=forwarded), reply)
            elif self._gate.holds(op, args):
                self._gate.wait(partial(self._dispatch, op, args, reply, forwarded), reply)
            elif op in self._on_leader:
                self._change(op, self._on_leader[op], args, reply, forwarded)
            elif op == "getTime":
                self._start(op, self._time(args, reply, forwarded), reply)
            else:
                reply(problem("not_found", f"there is no operation {op!r}"))
        except Exception as error:
            reply(self._answer_to(op, error))
        return None

    async def subscribe_events(self, args: requests.GetEvents) -> AsyncIterator[bytes] | Answer:
        """Returns events of the requested types and space: new ones, or those after `last_event_id` or `index`.

        Each item is one or more whole events, as `format_event` makes them. Returns a problem (`gone`) if the
        resume point is no longer kept. The iterator ends when this node gets no more events; the reader resumes at
        another node after the last `seq` that it saw. Raises FallenBehind if the next events are no longer kept.
        """
        return await self._events.subscribe(args)

    async def _dry_run(self, op: str, args: Any, reply: Reply) -> None:
        """Any node answers a dry run, once it has applied all that the leader has."""
        await self._reads.caught_up()
        if (waiting := self._dry_runs[op](args, reply)) is not None:
            await waiting

    def _change(self, op: str, handler: Handler, args: Any, reply: Reply, forwarded: bool) -> None:
        """Calls `handler` on the leader; on another node passes the request on to it."""
        replica = self._parts.replica
        if (successor := self._parts.succession.halts_for) is not None:
            reply(problem("no_leader", f"this cluster was recovered as {successor}: nothing is written here any more"))
            return
        if (level := self._parts.machine.of_cluster.level) < AUTHORS and isinstance(args, requests.Seated):
            args.author = UNSET  # a member of an older release would refuse it, or record other events
            if level < HOLDERS and isinstance(args, requests.Accountable):
                args.by = UNSET
        if replica.accepting_writes:
            if op in DATA_WRITES and self._parts.pipeline.overloaded:
                reply(self._overloaded)  # before any other work, which under overload is most of the cost
                return
            waiting = handler(args, reply)
            if waiting is not None and isinstance(waiting, Coroutine):
                self._start(op, waiting, reply)
        elif replica.role == "leader":
            if replica.state_invalid:
                reply(problem("installing", f"{self._parts.config.id} has no state and hands its leadership over"))
            elif replica.halted_at:
                reply(problem("no_leader", f"the leader {halted_text(replica.halted_at)}"))
            elif self._parts.phase.draining:
                reply(problem("no_leader", "this node stops, and its leadership moves to another one"))
            else:
                why = "the leadership moves, or not every member has the cluster's first entry yet"
                reply(problem("no_leader", why))
        elif forwarded:
            reply(problem("no_leader", f"{self._parts.config.id} was taken for the leader and is not"))
        elif replica.leader is None:
            why = replica.outside or replica.lost_disk or "no leader is known at the moment"
            reply(problem("no_leader", why))
        elif op == "postTx" and self._needs_stage(args, _total_bytes(args)):
            self._spawn(self._stage_sender.run(replica.leader, args, reply))
        else:
            self._parts.forwarder.call(replica.leader, op, args, reply)

    def _stage_part(self, args: PassedPart, reply: Reply) -> None:
        """Stages a part of a transaction that another node passes on."""
        writes = [(write.offset, memoryview(write.data)) for write in args.writes]
        size = sum(len(block) for _, block in writes)
        if size > self._parts.config.batch_bytes_max:
            raise ProblemError("too_large", f"a part of {size} bytes, at most {self._parts.config.batch_bytes_max}")

        def decided(outcome: object) -> None:
            reply(refusal(outcome) if isinstance(outcome, Refusal) else Answer(200, None))

        self._staging.add_part(StagePart(args.stage, args.part, writes), decided)

    def _commit_staged(self, args: CommitStaged, reply: Reply) -> None:
        if args.parts:
            self._commit_stage(tx_of_commit(args, self._parts.machine.of_versions), reply)
        else:
            self._staging.end(args.stage)
            reply(Answer(200, None))

    def _commit_stage(self, tx: Tx, reply: Reply) -> None:
        self._staging.commit(tx.stage or "", partial(self._writes.submit_tx, tx, 0), reply)

    def sweep(self) -> None:
        """Removes abandoned transactions and takes samples. The runtime calls it periodically."""
        self._staging.sweep()
        self._samples.take_due()

    def _cluster(self, args: Any, reply: Reply, forwarded: bool) -> None:
        """Replies with the leader's view of the cluster, or this node's own if the leader does not answer in time."""
        leader = self._parts.replica.leader or self._parts.replica.unfollowed
        if forwarded or leader is None or leader == self._parts.config.id:
            self.views.own_view(args, reply)
            return

        waiting = [True]

        def relay(answer: Answer | None) -> None:
            if not waiting:
                return
            waiting.clear()
            timer.cancel()
            if answer is not None and answer.status == 200:
                self.views.add_own_state(answer.body)
                reply(answer)
            else:  # the leader can't be reached, or hangs: this node's own view is better than none
                self.views.own_view(args, reply)

        timer = asyncio.get_running_loop().call_later(CLUSTER_WAIT_S, relay, None)
        self._parts.forwarder.call(leader, "getCluster", args, relay)

    async def _time(self, args: requests.GetTime, reply: Reply, forwarded: bool) -> None:
        reply(Answer(200, ClusterTime(await self._parts.timeline.time_ago(args.ago_ms, forwarded=forwarded))))

    def _post_tx(self, args: requests.PostTx, reply: Reply) -> None:
        total = _total_bytes(args)
        tx = conditions.tx_of_post(args, self._parts.machine.of_versions)
        if args.turn is not UNSET:
            reply = self._with_lease(args.turn, tx, reply)
        if self._needs_stage(args, total):
            self._spawn(self._staging.run(tx, self._commit_stage, reply))
        else:
            self._writes.submit_tx(
                tx, total + RANGE_BYTES * len(tx.writes) + CONDITION_BYTES * len(tx.pages or ()), reply
            )

    def _with_lease(self, holder: str, tx: Tx, reply: Reply) -> Reply:
        """Takes the write lease of a space until the transaction is answered, and returns the reply that ends it.

        If another client has the lease, the transaction gets a condition that apply refuses, because only refusals of
        apply are repeated when the request comes again.
        """
        leases, now = self._parts.write_leases, self._parts.replica.now
        if not leases.take_if_free(tx.space, holder, now()):
            tx.lvc = NO_LVC

        def ended(answer: Answer) -> None:
            leases.end(tx.space, holder, now())
            reply(answer)

        return ended

    def _needs_stage(self, args: requests.PostTx, total: int) -> bool:
        """True if a transaction is too large for one command, or for one tick of the event loop."""
        return total > self._parts.config.batch_bytes_max or len(args.writes) > RANGES_A_TICK_MAX

    def _start(self, op: str, work: Coroutine[Any, Any, None], reply: Reply) -> asyncio.Task[None]:
        """Runs `work` in a task. It replies itself; if it raises, its error is the reply."""

        def ended(task: asyncio.Task[None]) -> None:
            error = None if task.cancelled() else task.exception()
            if error is not None:
                reply(self._answer_to(op, error))

        task = self._spawn(work)
        task.add_done_callback(ended)
        return task

    def _spawn(self, work: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
        task = asyncio.get_running_loop().create_task(work)
        self._tasks[task] = None
        task.add_done_callback(self._tasks.pop)
        return task

    @property
    def introduction(self) -> str:
        """Value of the header NODE."""
        return f"{self._parts.config.id} {self.leader_waits.led_term}"

    async def is_worth_repeating(self, answer: Answer, waited_s: float) -> bool:
        """See `LeaderWaits.is_worth_repeating`."""
        return await self.leader_waits.is_worth_repeating(answer, waited_s)

    def contact_ms(self) -> int | None:
        """Time since this node last heard from the leader; None if it knows no leader."""
        silent_s = self._parts.replica.leader_silent_s
        return None if silent_s is None else round(silent_s * 1000)

    def end_waits(self) -> None:
        """Answers clients that wait for changes with the present state. For the node's stop."""
        self._keys.waits.end()
        self._watches.waits.end()
        self.leader_waits.wake()

    async def close(self) -> None:
        """Cancels all running requests. Their clients notice when the connection closes."""
        self._states.close()
        self._searches.close()
        for task in list(self._tasks):
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def _answer_to(self, op: str, error: BaseException) -> Answer:
        if isinstance(error, ProblemError):
            return error.answer
        if isinstance(error, LocalCorruption | Corrupt):  # the archive reads the undo log too
            return self._barrier.damaged(error)
        log.error("service.failed", op=op, error=error)
        return problem("internal", f"{op} failed; see the node's log")


def _handlers(*parts: object) -> dict[str, Handler]:
    """Finds the method for each operation in these objects: for `getSpace` it is `get_space`."""
    names = {row.id: re.sub("([A-Z])", r"_\1", row.id).lower() for row in OPERATIONS}
    return {op: getattr(part, name) for op, name in names.items() for part in parts if hasattr(part, name)}


def _total_bytes(args: requests.PostTx) -> int:
    """Size of all writes. Raises ProblemError above the limits of a transaction."""
    total = 0
    for write in args.writes:
        total += len(write.data)
    if total > TX_BYTES_MAX:
        raise ProblemError("too_large", f"the transaction has {total} bytes, at most {TX_BYTES_MAX}")
    if len(args.writes) > TX_RANGES_MAX:
        raise ProblemError("too_large", f"the transaction has {len(args.writes)} ranges, at most {TX_RANGES_MAX}")
    return total

"""Rollbacks and forks of one space to any moment. States that all nodes have are just named in the log; an older one
is first written to the log.

Archives differ between nodes. So the leader writes the state from its archive into a hidden space, by ordinary
transactions, and then one entry copies that space into the target: on all nodes the same, or not at all.
"""

from __future__ import annotations

import random
from collections.abc import AsyncIterator, Coroutine
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Any, Final

import msgspec
from msgspec import UNSET, UnsetType

from lastgood import requests
from lastgood.answers import DryRun, RolledBack
from lastgood.files.hidden_spaces import hidden_policy
from lastgood_server.cluster.answer import Answer, ProblemError, Reply
from lastgood_server.cluster.service import conditions
from lastgood_server.cluster.service.conditions import unwrap
from lastgood_server.cluster.service.reading.reads import Reads
from lastgood_server.cluster.service.rollback.report import Reports
from lastgood_server.cluster.service.rollback.submit import applied
from lastgood_server.cluster.service.timeline import Timeline
from lastgood_server.cluster.service.writing.levels import LevelCheck
from lastgood_server.cluster.service.writing.pipeline import WritePipeline
from lastgood_server.cluster.service.writing.writes import Writes
from lastgood_server.cluster.threads import called_back
from lastgood_server.node.log import commands as ops
from lastgood_server.node.log.commands import RESTORED
from lastgood_server.node.log.levels import BULK_OPERATIONS, UPDATE_HOLDERS
from lastgood_server.node.log.results import Refusal, SnapshotsDone
from lastgood_server.node.machine import StateMachine
from lastgood_server.node.reads.pinned import PinnedVersion

KEPT_S: Final = 3_600.0  # lifetime of the hidden space, in case its node can't delete it
PAGES_A_TX: Final = 128  # half a MiB with the smallest page size


class OneSpace:
    """Rolls back single spaces, and forks spaces. Loop thread only. Changes run on the leader."""

    def __init__(
        self,
        reads: Reads,
        writes: Writes,
        *,
        levels: LevelCheck,
        machine: StateMachine,
        pipeline: WritePipeline,
        rng: random.Random,
        timeline: Timeline,
    ) -> None:
        self._levels, self._machine, self._pipeline = levels, machine, pipeline
        self._rng, self._timeline = rng, timeline
        self._reads, self._writes = reads, writes
        self._reports = Reports(reads, writes, machine=machine)

    async def post_rollback(self, args: requests.PostRollback, reply: Reply) -> None:
        target = await self._target(args)
        is_foreign = isinstance(target, PinnedVersion) and not self._is_now(args.space, target)

        async def roll_back(operation: ops.RollbackOp | ops.AdoptOp) -> None:
            answer: Answer = await called_back(partial(self._writes.roll_back, operation))
            if isinstance(answer.body, RolledBack):
                answer.body = await self._reports.of_one(args.space, answer.body, is_foreign=is_foreign)
            reply(answer)

        if isinstance(target, ops.RollbackOp):
            await roll_back(target)
            return
        async with self._written_down(args.space, target) as source:
            if self._machine.of_cluster.level >= BULK_OPERATIONS and self._is_now(args.space, target):
                recall: ops.AdoptOp = conditions.rollback_op(ops.RecallOp, args, lvc=target.lvc, **source)
            else:
                present = self._machine.space(args.space)
                owner = UNSET if isinstance(present, Refusal) else present.owner  # a rollback is not the owner's write
                recall = conditions.adopt_op(args, owner, **source)
            await roll_back(recall)

    def put_space(self, args: requests.PutSpace, reply: Reply) -> Coroutine[Any, Any, None] | None:
        fork = args.from_
        if fork is None or conditions.is_snapshot(str(fork.snapshot)):
            self._writes.create_space(args, reply)
        elif self._writes.replayed(args):  # apply repeats its earlier answer, even if that moment is gone
            self._writes.create_space(args, reply, {})
        else:
            return self._fork(args, fork, reply)
        return None

    async def _fork(self, args: requests.PutSpace, fork: requests.Fork, reply: Reply) -> None:
        pinned = await self._reads.pin(fork.space, str(fork.snapshot), "linearizable")
        if pinned.snapshot is not None:
            self._writes.create_space(args, reply, {"from_space": fork.space, "from_snapshot": str(pinned.snapshot.id)})
            return
        if self._machine.of_versions.uid_of(args.space) is not None and not self._writes.replayed(args):
            # Without a snapshot there is no record of that moment to compare with.
            why = "whether it began as that moment is not known"
            raise ProblemError(
                "conflict", f"space {args.space!r} exists already; {why}; delete it before recreating it"
            )
        async with self._written_down(fork.space, pinned) as source:
            reply(await called_back(lambda end: self._writes.create_space(args, end, source)))

    async def dry_run(self, args: requests.PostRollback, reply: Reply) -> None:
        """Replies with the changes that a rollback would make. A linearizable read."""
        target = await self._target(args)
        if isinstance(target, ops.RollbackOp):
            answer: Answer = await called_back(partial(self._reads.dry_run, args.space, target))
        else:
            live = unwrap(self._machine.of_versions.pin_live(args.space, for_long=True))
            found = unwrap(await self._reads.found(partial(self._machine.of_versions.pinned_diff_slices, live, target)))
            body = DryRun(found.pages_changed, found.ranges, to_lvc=target.lvc if target.uid == live.uid else UNSET)
            answer = Answer(200, body, about=self._reads.about(live))
        if isinstance(answer.body, DryRun) and answer.about is not None:
            answer.body = await self._reports.of_one_dry_run(args.space, answer.about.lvc, answer.body)
        reply(answer)

    async def _target(self, args: requests.PostRollback) -> ops.RollbackOp | PinnedVersion:
        """Returns a rollback that all nodes can apply by themselves, or the older state that must be written to the log
        first."""
        if args.update is not UNSET:
            self._levels.need(UPDATE_HOLDERS, "a rollback to before an update")
        named = args.to if isinstance(args.to, str) and not conditions.is_snapshot(args.to) else args.at
        if self._writes.replayed(args):  # apply repeats its earlier answer, whatever the target is
            return conditions.rollback_op(ops.RollbackOp, args, snapshot=None, to_lvc=0)
        if named is UNSET and args.lvc is None:
            return conditions.rollback(args)
        at = f"lvc:{args.lvc}" if isinstance(named, UnsetType) else await self._timeline.with_time(named)
        rollbacks, moment = self._machine.of_rollbacks, conditions.moment_of(at)
        if moment == conditions.Moment():
            raise ProblemError("bad_request", "a space cannot be rolled back to its current state")
        # The name belonged to another space then, whose state the present one gets.
        if self._reads.key_at(args.space, moment) != args.space:
            return await self._reads.pin(args.space, at, "linearizable")
        # A rollback that the space has yet to follow may push the state out of its undo window.
        is_unsure = moment.at_ms is not None and rollbacks.is_pending(args.space)
        with suppress(ProblemError):  # other nodes may know
            moment = await self._reads.without_time(args.space, moment)
        if moment.at_ms is None and moment.lvc is None:
            return conditions.rollback(args, moment.snapshot)
        if moment.lvc is None or is_unsure or rollbacks.is_outside_window(args.space, moment.lvc):
            try:
                past = await self._reads.pin(args.space, at, "linearizable")
            except ProblemError:
                if moment.lvc is None:
                    raise
            else:
                now = self._machine.of_versions.present(args.space)
                if now is None or (now[0], now[2]) != (past.uid, past.lvc):
                    return past
                moment = conditions.Moment(lvc=past.lvc)  # written down, the present state would count as a change
        return conditions.rollback_op(ops.RollbackOp, args, snapshot=None, to_lvc=moment.lvc)

    # ------------------------------------------------------------ writing an older state to the log

    @asynccontextmanager
    async def _written_down(self, name: str, past: PinnedVersion) -> AsyncIterator[dict[str, str]]:
        """Writes an older state into a hidden space, which all nodes have while the block runs. Yields its name and
        snapshot."""
        hidden = RESTORED + self._rng.randbytes(12).hex()
        try:
            yield {"from_space": hidden, "from_snapshot": str(await self.write_down(name, past, hidden))}
        finally:  # if this node fails before that, the hidden space expires
            self._pipeline.submit(ops.DeleteSpaceOp(hidden), 0, lambda outcome: None)

    async def write_down(self, name: str, past: PinnedVersion, hidden: str) -> int:
        """Gives the hidden space the state `past`, and returns a snapshot of it.

        The hidden space begins as a fork of the present one, so that only pages that differ go through the log.
        """
        policy, size = msgspec.to_builtins(hidden_policy(KEPT_S)), past.heap.page_size
        if not self._is_now(name, past):  # the present space is another one, so it can't be forked
            pages_max = -(-past.size // size) or 1
            await self._do(ops.CreateSpaceOp(hidden, policy=policy, page_size=size, max_pages=pages_max))
            begun = unwrap(self._machine.of_versions.pin_live(hidden, for_long=True))
        else:
            base, fresh = await self._base(name)
            await self._do(ops.CreateSpaceOp(hidden, policy=policy, from_space=name, from_snapshot=str(base)))
            begun = unwrap(self._machine.of_versions.pin_live(hidden, for_long=True))
            if fresh:
                await self._do(ops.DeleteSnapshotOp(name, str(base)))
        pages = past.pages_unlike(begun)
        for start in range(0, len(pages), PAGES_A_TX):
            writes = [(page * size, memoryview(past.pages([(page, 1)]))) for page in pages[start : start + PAGES_A_TX]]
            await self._do(ops.Tx(hidden, writes), len(writes) * size)
        await self._do(ops.Tx(hidden, [], size=past.size))
        return _only(await self._do(ops.TakeSnapshotsOp([hidden], ttl_ms=round(KEPT_S * 1000))))

    def _is_now(self, name: str, past: PinnedVersion) -> bool:
        """True if the name still belongs to the space that had this state."""
        return self._machine.of_versions.uid_of(name) == past.uid

    async def _base(self, name: str) -> tuple[int, bool]:
        """Returns a snapshot of the space, and whether it was taken just now. If a new one would push another out of
        its ring, the newest existing one is used."""
        if (newest := self._machine.of_versions.newest_if_full(name)) is not None:
            return newest, False
        return _only(await self._do(ops.TakeSnapshotsOp([name], ttl_ms=round(KEPT_S * 1000)))), True

    async def _do(self, operation: ops.LogOperation, nbytes: int = 0) -> Any:
        return await applied(self._pipeline, operation, nbytes)


def _only(done: SnapshotsDone) -> int:
    return done.snapshots[0].id

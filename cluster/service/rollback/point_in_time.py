"""Rollbacks and forks to any moment. States that all nodes have are just named in the log; an older one is first
written to the log.

Archives differ between nodes. So the leader writes the state from its archive into a hidden space, by ordinary
transactions, and then one entry copies that space into the target: on all nodes the same, or not at all.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Any, Final, TypeVar

import msgspec
from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from lastgood import answers, requests
from lastgood.answers import DryRun, SpacesRolledBack
from lastgood.api.operation import FLEET_STEP
from lastgood.files.hidden_spaces import hidden_policy
from lastgood_server.cluster.answer import Answer, ProblemError, Reply, rfc3339
from lastgood_server.cluster.service import conditions
from lastgood_server.cluster.service.conditions import refusal, unwrap
from lastgood_server.cluster.service.host import NodeParts
from lastgood_server.cluster.service.keys import check_no_release_below, check_rules_stay, first_shown, may_split_route
from lastgood_server.cluster.service.reads import Reads, before_lvc
from lastgood_server.cluster.service.staging import StageQueue
from lastgood_server.cluster.service.timeline import with_time
from lastgood_server.cluster.service.writes import Writes
from lastgood_server.cluster.threads import called_back
from lastgood_server.node.apply.disk_reserve import RESTORED
from lastgood_server.node.archive.deltas import moved, writes_back
from lastgood_server.node.log import commands as ops
from lastgood_server.node.log.levels import HOLDERS, KEYS_UNDONE, NAMES, WIDE
from lastgood_server.node.log.results import Outcome, Refusal, Replayed, SnapshotsDone
from lastgood_server.node.reads.changed_since import RECALLED_MAX, Since, too_many
from lastgood_server.node.reads.long_reads import diff_in_slices
from lastgood_server.node.reads.past_states import PastStates
from lastgood_server.node.reads.pinned import PinnedVersion, pin_live
from lastgood_server.node.rollback.catch_up import find
from lastgood_server.node.rollback.count import changes_since
from lastgood_server.node.rollback.many_spaces import TOO_LATE, at_bulk_snapshot, restores_namesakes
from lastgood_server.node.rollback.revert import outside_window
from lastgood_server.node.state.packed import Brief
from lastgood_server.node.state.registry import Registry
from lastgood_server.node.state.space import SpaceState
from lastgood_server.node.tables.bulk import BulkWayBack
from lastgood_server.node.writes.keys import Past, before_change, keys_then, past

KEPT_S: Final = 3_600.0  # lifetime of the hidden space, in case its node can't delete it
PAGES_A_TX: Final = 128  # half a MiB with the smallest page size

T = TypeVar("T")


class PointInTime:
    """Rolls back single spaces and keys, and forks spaces. Loop thread only. Changes run on the leader."""

    def __init__(self, host: NodeParts, reads: Reads, writes: Writes) -> None:
        self._host, self._reads, self._writes = host, reads, writes

    async def post_rollback(self, args: requests.PostRollback, reply: Reply) -> None:
        target = await self._target(args)
        if isinstance(target, ops.RollbackOp):
            self._writes.roll_back(target, reply)
            return
        async with self._written_down(args.space, target) as source:
            if self._host.machine.registry.level >= WIDE and self._is_now(args.space, target):
                recall: ops.AdoptOp = conditions.rollback_op(ops.RecallOp, args, lvc=target.lvc, **source)
            else:
                present = self._host.machine.space(args.space)
                owner = UNSET if isinstance(present, Refusal) else present.owner  # a rollback is not the owner's write
                recall = conditions.adopt_op(args, owner, **source)
            reply(await called_back(partial(self._writes.roll_back, recall)))

    async def post_keys_rollback(self, args: requests.PostKeysRollback, reply: Reply) -> None:
        if args.undo:
            self._writes.need(KEYS_UNDONE, "to undo one change of keys")
        index = args.index or 1
        if args.at is not UNSET and not self._writes.replayed(args):
            moment = conditions.moment_of(await with_time(self._host, args.at))
            if moment.at_ms is None:
                raise ProblemError("bad_request", f"{args.at!r} is no time: keys have no labels")
            at_ms = conditions.check_past(moment.at_ms, self._host.feed.wall_ms())
            registry = self._host.machine.registry
            index = unwrap(await self._reads.sliced(partial(keys_then, registry, args.prefix, at_ms)))
        if args.dry_run:
            reply(Answer(200, await self._keys_back(args.prefix, index, undo=args.undo)))
            return
        if may_split_route(args.prefix, undo=args.undo) and not self._writes.replayed(args):
            await self._keys_back(args.prefix, index, undo=args.undo)  # for its refusals
        self._writes.roll_back_keys(args, index, reply)

    async def _keys_back(self, prefix: str, index: int, *, undo: bool) -> answers.KeysRolledBack:
        await self._reads.caught_up()
        registry = self._host.machine.registry
        check_no_release_below(registry, prefix)
        book = registry.kv
        found: Past = unwrap(
            await self._reads.sliced(partial(before_change if undo else past, registry, prefix, index))
        )
        changes = []
        for key, before in sorted(found.items()):
            now, then = (
                (None, 0) if row is None or row.value is None else (row.value, row.flags)
                for row in (book.get(key), before)
            )
            if now != then:
                changes.append(answers.KeyBack(key, now[0], then[0]))
        if may_split_route(prefix, undo=undo):
            check_rules_stay(book, changes)
        return answers.KeysRolledBack(book.meta.newest, index - undo, len(changes), True, first_shown(changes))

    def put_space(self, args: requests.PutSpace, reply: Reply) -> Coroutine[Any, Any, None] | None:
        fork = args.from_
        if fork is None or conditions.is_snapshot(str(fork.snapshot)):
            self._writes.create_space(args, reply)
            return None
        return self._fork(args, fork, reply)

    async def _fork(self, args: requests.PutSpace, fork: requests.Fork, reply: Reply) -> None:
        pinned = await self._reads.pin(fork.space, str(fork.snapshot), "linearizable")
        if pinned.snapshot is not None:
            self._writes.create_space(args, reply, {"from_space": fork.space, "from_snapshot": str(pinned.snapshot.id)})
            return
        if args.space in self._host.machine.registry.by_name and not self._writes.replayed(args):
            # Without a snapshot there is no record of that moment to compare with.
            why = "whether it began as that moment is not known"
            raise ProblemError("conflict", f"space {args.space!r} exists already; {why}: delete it to make it anew")
        async with self._written_down(fork.space, pinned) as source:
            reply(await called_back(lambda end: self._writes.create_space(args, end, source)))

    async def dry_run(self, args: requests.PostRollback, reply: Reply) -> None:
        """Replies with the changes that a rollback would make. A linearizable read."""
        target = await self._target(args)
        if isinstance(target, ops.RollbackOp):
            self._reads.dry_run(args.space, target, reply)
            return
        live = unwrap(pin_live(self._host.machine.registry, args.space, for_long=True))
        found = unwrap(await self._reads.sliced(partial(diff_in_slices, live.heap, live.leaves, target.leaves)))
        reply(Answer(200, DryRun(found.pages_changed, found.ranges), about=self._reads.about(live)))

    async def _target(self, args: requests.PostRollback) -> ops.RollbackOp | PinnedVersion:
        """Returns a rollback that all nodes can apply by themselves, or the older state that must be written to the log
        first."""
        if args.update is not UNSET:
            self._writes.need(HOLDERS, "a rollback to before an update")
        named = args.to if isinstance(args.to, str) and not conditions.is_snapshot(args.to) else args.at
        registry = self._host.machine.registry
        if self._writes.replayed(args):  # apply repeats its earlier answer, whatever the target is
            return conditions.rollback_op(ops.RollbackOp, args, snapshot=None, to_lvc=0)
        if named is UNSET and args.lvc is None:
            return conditions.rollback(args)
        at = f"lvc:{args.lvc}" if isinstance(named, UnsetType) else await with_time(self._host, named)
        space, moment = registry.by_name.get(args.space), conditions.moment_of(at)
        if moment == conditions.Moment():
            raise ProblemError("bad_request", "a space can't go back to what it is now")
        # The name belonged to another space then, whose state the present one gets.
        if self._reads.key_at(args.space, moment) != args.space:
            return await self._reads.pin(args.space, at, "linearizable")
        with suppress(ProblemError):  # other nodes may know
            moment = await self._reads.without_time(args.space, moment)
        if moment.at_ms is None and moment.lvc is None:
            return conditions.rollback(args, moment.snapshot)
        if moment.lvc is None or (space is not None and outside_window(space, moment.lvc) is not None):
            try:
                return await self._reads.pin(args.space, at, "linearizable")
            except ProblemError:
                if moment.lvc is None:
                    raise
        return conditions.rollback_op(ops.RollbackOp, args, snapshot=None, to_lvc=moment.lvc)

    # ------------------------------------------------------------ writing an older state to the log

    @asynccontextmanager
    async def _written_down(self, name: str, past: PinnedVersion) -> AsyncIterator[dict[str, str]]:
        """Writes an older state into a hidden space, which all nodes have while the block runs. Yields its name and
        snapshot."""
        hidden = RESTORED + secrets.token_hex(12)
        try:
            yield {"from_space": hidden, "from_snapshot": str(await self.write_down(name, past, hidden))}
        finally:  # if this node fails before that, the hidden space expires
            self._host.pipeline.submit(ops.DeleteSpaceOp(hidden), 0, lambda outcome: None)

    async def write_down(self, name: str, past: PinnedVersion, hidden: str) -> int:
        """Gives the hidden space the state `past`, and returns a snapshot of it.

        The hidden space begins as a fork of the present one, so that only pages that differ go through the log.
        """
        policy, size = msgspec.to_builtins(hidden_policy(KEPT_S)), past.heap.page_size
        if not self._is_now(name, past):  # the present space is another one, so it can't be forked
            pages_max = -(-past.size // size) or 1
            await self.do(ops.CreateSpaceOp(hidden, policy=policy, page_size=size, max_pages=pages_max))
            begun = unwrap(pin_live(self._host.machine.registry, hidden, for_long=True))
        else:
            base, fresh = await self._base(name)
            await self.do(ops.CreateSpaceOp(hidden, policy=policy, from_space=name, from_snapshot=str(base)))
            begun = unwrap(pin_live(self._host.machine.registry, hidden, for_long=True))
            if fresh:
                await self.do(ops.DeleteSnapshotOp(name, str(base)))
        pages = [page for page, _, _ in moved(begun.leaves, past.leaves) if page * size < past.size]
        for start in range(0, len(pages), PAGES_A_TX):
            writes = [(page * size, memoryview(past.pages([(page, 1)]))) for page in pages[start : start + PAGES_A_TX]]
            await self.do(ops.Tx(hidden, writes), len(writes) * size)
        await self.do(ops.Tx(hidden, [], size=past.size))
        return _only(await self.do(ops.TakeSnapshotsOp([hidden], ttl_ms=round(KEPT_S * 1000))))

    def _is_now(self, name: str, past: PinnedVersion) -> bool:
        """True if the name still belongs to the space that had this state."""
        return self._host.machine.registry.spaces.uids.get(name) == past.uid

    async def _base(self, name: str) -> tuple[int, bool]:
        """Returns a snapshot of the space, and whether it was taken just now. If a new one would push another out of
        its ring, the newest existing one is used."""
        space = self._host.machine.registry.by_name.get(name)
        if space is not None and space.snapshots and len(space.ring("requested")) >= space.policy.ring:
            return max(space.snapshots), False
        return _only(await self.do(ops.TakeSnapshotsOp([name], ttl_ms=round(KEPT_S * 1000)))), True

    async def do(self, operation: ops.LogOperation, nbytes: int = 0) -> Any:
        """Submits an operation and returns its result, once it is applied. Raises ProblemError for a refusal."""
        outcome: Outcome = await called_back(partial(self._host.pipeline.submit, operation, nbytes))
        return unwrap(outcome.result if isinstance(outcome, Replayed) else outcome)


def _only(done: SnapshotsDone) -> int:
    return done.snapshots[0].id


# ------------------------------------------------------------------
# Rollbacks of many spaces to a time. First the log gets the old state of each space that has changed since; then one
# entry switches all.
#
# Here, too, only pages that differ go through the log. That takes a while, in which clients go on writing. So a bulk
# snapshot comes first, and each space can go back to it. Spaces that had changed before it get the older state that
# they shall go back to (`RecallSpacesOp`). The switch itself takes no time: the spaces follow it later, as in any
# rollback of many spaces (node/tables/bulk.py).

AT_ONCE: Final = 8  # spaces processed at the same time
BYTES_MAX: Final = 1 << 30  # of pages that differ from now, in all spaces
SPACES_AN_OPERATION: Final = 64  # spaces in one operation, which takes each node some ten milliseconds
OPERATION_BYTES_MAX: Final = 256 << 10
UNSETTLED_MAX: Final = 256  # most spaces whose state one entry may have to compute while other writes wait
SETTLING_S: Final = 0.02
RECALLED_BYTES: Final = 64  # bytes of an operation for each space, besides its pages


class BulkRollbacks:
    """Rolls back many spaces to a label, an update or a time. Loop thread only. Changes run on the leader."""

    def __init__(
        self, host: NodeParts, reads: Reads, writes: Writes, point_in_time: PointInTime, staging: StageQueue
    ) -> None:
        self._host, self._reads, self._writes, self._point_in_time, self._staging = (
            host,
            reads,
            writes,
            point_in_time,
            staging,
        )
        self._running: dict[object, asyncio.Task[Answer]] = {}  # by request

    def post_rollbacks(
        self, args: requests.PostRollbacks, reply: Reply, at: str | None = None
    ) -> Coroutine[Any, Any, None] | None:
        """Handles a rollback of many spaces, also a dry run. `at`: replaces the moment that the request names."""
        at = at or (args.to if isinstance(args.at, UnsetType) else args.at)
        to = None if at is None else self._named(args, at)
        if isinstance(to, int):
            return self._once(args, to, reply)
        asked = conditions.roll_back_spaces(args, to)
        if self._undoes_all(asked, args):
            asked, reply = replace(asked, prefix=None), partial(_with_prefix, args.prefix, reply)
        if args.dry_run:
            self._reads.dry_run_of_many(asked, reply)
        elif self._is_unsettled(args.prefix, self._host.machine.registry.bulk.seq) and not self._writes.replayed(args):
            return self._when_settled(asked, args, reply)
        else:
            self._writes.roll_back_spaces(asked, args, reply)
        return None

    def _undoes_all(self, asked: ops.RollbackSpacesOp, args: requests.PostRollbacks) -> bool:
        """True if the request undoes a rollback of only some spaces below its prefix, and of no others. With the
        prefix, apply would demand a snapshot of every space there. Raises ProblemError if it would refuse a partial
        undo for that reason: it would advise a rollback of all these spaces."""
        registry, label, prefix = self._host.machine.registry, asked.to, asked.prefix
        if prefix is None or not label.startswith("@") or not registry.is_way_back(label):
            return False
        if registry.bulk.labelled(label[1:], prefix):
            return False
        takes = registry.bulk.labelled(label[1:], None)
        if all(take.prefix.startswith(prefix) for take in takes):
            return True
        if not all(take.uids for take in takes):
            return False
        spaces = [*touched_by(registry, label)]
        below = [space for space in spaces if space.name.startswith(prefix)]
        if below and len(below) == len(spaces):
            return True
        has_others = sum(space.gone is None for space in below) < registry.count(prefix)
        if has_others and not args.keep_new and (args.dry_run or not self._writes.replayed(args)):
            told = f"{label!r} is of {len(spaces)} spaces, {len(below)} of them below {prefix!r}, where others are too"
            way = "without the prefix it undoes all of that rollback; names (--names) undoes it in some spaces"
            raise ProblemError("not_found", f"{told}: {way}")
        return False

    async def _when_settled(self, asked: ops.RollbackSpacesOp, args: requests.PostRollbacks, reply: Reply) -> None:
        await self._settled(args.prefix)
        self._writes.roll_back_spaces(asked, args, reply)

    def _named(self, args: requests.PostRollbacks, at: str) -> str | int:
        """Returns the label or update that `at` names, or its time in ms. Raises ProblemError."""
        moment, registry = conditions.moment_of(at), self._host.machine.registry
        ref, prefix = moment.snapshot, args.prefix
        if moment.at_ms is None:
            if ref is None or ref.isdigit():
                words = "a time, @label or update:LABEL"
                raise ProblemError("bad_request", f"many spaces go back to {words}, {at!r} is of a single one")
            return ref
        if prefix is None:
            raise ProblemError("bad_request", "a rollback to a time needs a prefix: whose names begin with it go back")
        if ref is not None and registry.knows_label(prefix, ref):
            return ref
        ident = None if args.dry_run else conditions.identity(args)
        if ident is not None and registry.idempotency.peek(ident, registry.now_ms) is not None:
            return "@"  # it was decided earlier, and apply repeats that answer
        return conditions.check_past(moment.at_ms, self._host.feed.wall_ms())

    async def _once(self, args: requests.PostRollbacks, at_ms: int, reply: Reply) -> None:
        """Runs a rollback to a time, which may outlast its request. A repeated request gets the answer of the same
        rollback. A dry run ends with its request."""
        if args.dry_run:
            reply(await self._answer(args, at_ms))
            return
        key = conditions.identity(args) if args.session is None else (args.session, args.seq)
        answer = self._running.get(key)
        if answer is None or key is None:
            answer = self._running[key] = asyncio.ensure_future(self._answer(args, at_ms))
            answer.add_done_callback(lambda ended: self._end(key, ended))
        reply(await asyncio.shield(answer))

    def _end(self, key: object, ended: asyncio.Task[Answer]) -> None:
        if self._running.get(key) is ended:
            del self._running[key]
        if not ended.cancelled():
            ended.exception()  # perhaps no request waits any more; this avoids a warning

    async def _answer(self, args: requests.PostRollbacks, at_ms: int) -> Answer:
        machine, reads, prefix = self._host.machine, self._reads, args.prefix or ""
        self._writes.need_many()
        if args.dry_run:  # any node can answer
            await reads.caught_up()
        else:
            await self._settled(prefix)
        counter = await reads.sliced(partial(machine.counter_slices, at_ms))
        snapshot_index = 0
        if not args.dry_run:
            snapshot_index = (await self._point_in_time.do(ops.BulkSnapshotOp(prefix, counter))).index
        or_none = (args.idempotency_key or "").startswith(FLEET_STEP)
        slices = partial(machine.since_slices, prefix, at_ms, counter, snapshot_index, or_none)
        since: Since = unwrap(await reads.sliced(slices))
        names, archivist = since.changed, self._host.archivist
        if since.unsure and archivist is not None:
            names = [*names, *await archivist.changed_since(since.unsure, at_ms)]
        if len(names) > RECALLED_MAX:
            unwrap(too_many(prefix))
        asked = conditions.roll_back_spaces(args, rfc3339(at_ms), since.then)
        if machine.registry.level < NAMES:
            plan = await reads.sliced(partial(machine.plan_slices, asked))
            if restores_namesakes(machine.registry, plan):
                self._writes.need(NAMES, "a rollback to a time since which two spaces of one name were deleted")
        states = _States(reads, at_ms, or_before=args.or_before)
        if args.dry_run:
            counts: dict[int, tuple[int, bool]] = {}
            await each(names, partial(self._count, states, counts))
            answer: Answer = await called_back(lambda end: reads.dry_run_of_many(asked, end, counts))
        else:
            submitter = _Submitter(self, snapshot_index, self._host.config.batch_bytes_max)
            pieces = [names[start : start + SPACES_AN_OPERATION] for start in range(0, len(names), SPACES_AN_OPERATION)]
            await each(pieces, partial(self._prepare_some, states, snapshot_index, submitter))
            await submitter.flush()
            answer = await called_back(partial(self._writes.roll_back_spaces, asked, args))
        if args.or_before and isinstance(answer.body, SpacesRolledBack):
            answer.body = replace(answer.body, earlier=states.earlier)
        return answer

    async def _settled(self, prefix: str | None) -> None:
        """Waits until earlier rollbacks were applied to the spaces. Otherwise an entry would have to compute the
        resulting state of each such space, while all other writes wait."""
        seq = self._host.machine.registry.bulk.seq
        while self._is_unsettled(prefix, seq):
            await asyncio.sleep(SETTLING_S)

    def _is_unsettled(self, prefix: str | None, seq: int) -> bool:
        """True if this node leads, and a rollback up to `seq` is still to be applied to many spaces below the
        prefix."""
        bulk = self._host.machine.registry.bulk
        left = sum(len(bulk.taken[work.take]) - work.place for work in bulk.reverting(prefix or "") if work.seq <= seq)
        return left > UNSETTLED_MAX and self._host.replica.accepting_writes

    async def _count(self, states: _States, counts: dict[int, tuple[int, bool]], name: str) -> None:
        """Counts the changes of a space since that time, for a dry run."""
        lvc, now = await states.lvc(name), find(self._host.machine.registry, name)
        if now is not None and (since := changes_since(now, lvc)) is not None:
            counts[now.uid] = since, now.gone is not None

    async def _prepare_some(
        self, states: _States, snapshot_index: int, submitter: _Submitter, names: list[str]
    ) -> None:
        """Writes the old states of several spaces to the log. Most of them are in the undo log."""
        while names:
            slices = partial(self._host.machine.past_states_slices, names, states.at_ms, snapshot_index)
            found: PastStates = unwrap(await self._reads.sliced(slices))
            for recalled in found.recalled:
                await submitter.add(recalled)
            for name in found.unwritten:
                await self._prepare(states, snapshot_index, submitter, name)
            names = names[found.looked_at :]

    async def _prepare(self, states: _States, snapshot_index: int, submitter: _Submitter, name: str) -> None:
        """Writes the old state of one space to the log, if it has changed since."""
        past = await states.find(name)
        registry = self._host.machine.registry
        space, take = registry.by_uid.get(past.uid), registry.bulk.at(snapshot_index)
        now = None if space is None or take is None else at_bulk_snapshot(registry, space, take.seq)
        if now is None:
            unwrap(TOO_LATE)
        elif now.lvc != past.lvc:
            writes = writes_back(past.heap, now.table.leaves, past.leaves, past.size)
            await submitter.add(ops.Recalled(past.uid, now.lvc, past.lvc, past.size, writes))

    async def submit_states(
        self, snapshot_index: int, states: list[ops.Recalled | ops.Replacement], nbytes: int
    ) -> None:
        """Submits the old states of these spaces. Raises ProblemError."""
        if packed := [one for one in states if isinstance(one, ops.Replacement)]:
            room: dict[int, int] = {}
            for one in packed:
                if page_size := self._host.machine.registry.spaces.page_size(one.uid):
                    room[page_size] = room.get(page_size, 0) + len(one.pages) + 1
            await self._point_in_time.do(ops.PrepareSpacesOp(snapshot_index, packed, room), nbytes)
        recalled = [one for one in states if isinstance(one, ops.Recalled)]
        if not recalled:
            return
        if nbytes <= self._host.config.batch_bytes_max:
            await self._point_in_time.do(ops.RecallSpacesOp(snapshot_index, recalled), nbytes)
            return
        (large,) = recalled

        def commit(tx: ops.Tx, reply: Reply) -> None:
            asked = ops.RecallSpacesOp(snapshot_index, [replace(large, writes=[])], tx.stage, tx.stage_parts)

            def submit(end: Reply) -> None:
                self._host.pipeline.submit(
                    asked, 0, lambda done: end(refusal(done) if isinstance(done, Refusal) else Answer(200, None))
                )

            self._staging.commit(tx.stage or "", submit, reply)

        found: asyncio.Future[Answer] = asyncio.get_running_loop().create_future()
        await self._staging.run(ops.Tx("", large.writes), commit, found.set_result, prefix=RESTORED)
        if (answer := await found).status != 200:
            raise ProblemError.of(answer)


def touched_by(registry: Registry, undo: str) -> Iterator[Brief | SpaceState]:
    """Yields the spaces that the rollback with this undo label has listed as its own, also deleted ones."""
    for take in registry.bulk.labelled(undo[1:], None):
        for uid in {*take.changed, *take.returned} if isinstance(take, BulkWayBack) else take.uids:
            if (space := registry.look_up(uid)) is not None:
                yield space


def _with_prefix(prefix: str | None, reply: Reply, answer: Answer) -> None:
    """Replies with the prefix that the request has named."""
    if isinstance(answer.body, SpacesRolledBack):
        answer.body = replace(answer.body, prefix=prefix, prefixes=UNSET)
    reply(answer)


class _States:
    """States of spaces at a time. `or_before`: if a state is not stored, the last one before it will do; `earlier`
    counts these."""

    def __init__(self, reads: Reads, at_ms: int, *, or_before: bool) -> None:
        self._reads, self.at_ms, self._or_before = reads, at_ms, or_before
        self.earlier = 0

    async def find(self, name: str) -> PinnedVersion:
        try:
            return await self._reads.pin_at_time(name, self.at_ms)
        except ProblemError as refused:
            return await self._reads.pin(name, f"lvc:{self._before(refused)}", "linearizable")

    async def lvc(self, name: str) -> int:
        try:
            return await self._reads.lvc_at_time(name, self.at_ms)
        except ProblemError as refused:
            return self._before(refused)

    def _before(self, refused: ProblemError) -> int:
        lvc = before_lvc(refused)
        if lvc is None:
            raise refused
        if not self._or_before:
            body: Any = refused.answer.body
            raise ProblemError(body["code"], f"{body['detail']}; or_before (--or-before) takes the earlier one")
        self.earlier += 1
        return lvc


class _Submitter:
    """Collects old states of spaces and submits them together. Several tasks may add to it at once."""

    def __init__(self, many: BulkRollbacks, snapshot_index: int, bytes_max: int) -> None:
        """`bytes_max`: limit of an operation. Larger states get an operation of their own."""
        self._many, self._snapshot_index = many, snapshot_index
        self._bytes_few = min(OPERATION_BYTES_MAX, bytes_max // 2)
        self._left = BYTES_MAX
        self._found: list[ops.Recalled | ops.Replacement] = []
        self._found_bytes = 0

    async def add(self, recalled: ops.Recalled | ops.Replacement) -> None:
        """Adds the old state of a space, and may submit the collected states. Raises ProblemError if that fails."""
        if isinstance(recalled, ops.Replacement):
            nbytes = len(recalled.content) + RECALLED_BYTES
        else:
            nbytes = sum(len(block) for _, block in recalled.writes) + RECALLED_BYTES
        self._left -= nbytes
        if self._left < 0:
            detail = f"more than {BYTES_MAX >> 20} MiB have changed since: take fewer spaces, or a label"
            raise ProblemError("too_large", detail)
        if nbytes > self._bytes_few:
            await self._many.submit_states(self._snapshot_index, [recalled], nbytes)
            return
        self._found.append(recalled)
        self._found_bytes += nbytes
        if self._found_bytes > self._bytes_few or len(self._found) == SPACES_AN_OPERATION:
            await self.flush()

    async def flush(self) -> None:
        found, nbytes = self._found, self._found_bytes
        self._found, self._found_bytes = [], 0
        if found:
            await self._many.submit_states(self._snapshot_index, found, nbytes)


async def each(names: list[T], look: Callable[[T], Awaitable[None]]) -> None:
    """Calls `look` for all names, a few at a time. Raises the first error."""
    queue = iter(names)

    async def go_on() -> None:
        for name in queue:
            await look(name)
            await asyncio.sleep(0)  # `look` may not have waited for anything, and there are thousands of names

    tasks = [asyncio.ensure_future(go_on()) for _ in range(AT_ONCE)]
    try:
        await asyncio.gather(*tasks)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

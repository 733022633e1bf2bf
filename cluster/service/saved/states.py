"""Saved Python objects and SQLite databases (states) as JSON: reads, compares and replaces them, and runs SQL queries.

A sandboxed process decodes them, because a damaged or malicious state must not harm the node. Small states of plain
values are the exception: they are read and replaced on the loop, without a task. So are states that are kept as JSON,
except that a process checks a long text.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from functools import cache, partial
from typing import Any, Final

import msgspec
from msgspec import UNSET, UnsetType

from lastgood import requests
from lastgood.answers import FieldLog, FieldValue
from lastgood.api.operation import Consistency
from lastgood.memento import exact, small
from lastgood.memento.offenders import shown as abridged
from lastgood_server.cluster.answer import About, Answer, Dispatch, ProblemError, Reply, is_problem, problem, rfc3339
from lastgood_server.cluster.config import NodeConfig
from lastgood_server.cluster.consensus.replica import Replica
from lastgood_server.cluster.sandbox import sql
from lastgood_server.cluster.sandbox import states as sandbox
from lastgood_server.cluster.sandbox.new_json import checked_at_once
from lastgood_server.cluster.sandbox.process import Sandbox, StateRefusal
from lastgood_server.cluster.service import conditions
from lastgood_server.cluster.service.conditions import is_snapshot, unwrap
from lastgood_server.cluster.service.pace import Places
from lastgood_server.cluster.service.reading.barrier import Barrier
from lastgood_server.cluster.service.reading.ranges import ANY, if_none_match_holds, live_etag, snapshot_etag
from lastgood_server.cluster.service.reading.reads import Reads, result_of
from lastgood_server.cluster.service.saved.decoding import Decoders
from lastgood_server.cluster.service.saved.repeats import Repeats, with_digest
from lastgood_server.cluster.service.writing.gate import Gate
from lastgood_server.node.archive.step import STEPS_MAX, Back
from lastgood_server.node.log.commands import Authored, Key, Tx
from lastgood_server.node.log.results import Refusal
from lastgood_server.node.machine import StateMachine
from lastgood_server.node.reads.pinned import PinnedVersion, SmallSpace

JSON_HEADERS: Final = {"Content-Type": "application/json", "X-Content-Type-Options": "nosniff"}
CONTENT_BYTES_MAX: Final = 256 << 20  # enough for a state of 64 MiB whose pages are half empty
AT_ONCE_BYTES_MAX: Final = 1 << 20  # of a content that is JSON, and is read on the loop
PLACED_BYTES_MAX: Final = 512 << 10  # the same, if it is replaced
CUT_BYTES_MAX: Final = 160 << 10  # the same, if only a field of it is wanted
RANGE_BYTES: Final = 128 << 10  # nodes write a range, and undo it, without a pause
FREE_S: Final = 0.02  # between the large buffers of a save
ATTEMPTS_MAX: Final = 5
REFUSES_REPEATS: Final = (400, 412, 415, 507)  # by a later state or a disk that is full now, though the first was saved
LOG_S: Final = 1.0  # time for one answer about the past; the next request continues from there
STEPS_BYTES: Final = 8 << 20  # memory for the older versions of one `Trace`
MEMORY_BYTES_MAX: Final = 512 << 20  # for each process that runs queries
PROCESSES: Final = 2  # so that a slow query does not hold up all others
OPEN_MAX: Final = 16  # running and waiting queries; each pins a version of its space

Work = Coroutine[Any, Any, None]
Writes = list[tuple[int, bytes]]

# Views in place of bytes, because there may be tens of megabytes.
_change_in: Final[Callable[[bytes], Any]] = msgspec.msgpack.Decoder(tuple[int, list[tuple[int, memoryview]]]).decode


class States:
    """One method for each operation, named like it. `dispatch`: the service's, because states are written by ordinary
    transactions. `submit`: see `Writes.submit_tx`.
    `start`: runs the work of an operation in a task, and replies with its error."""

    def __init__(
        self,
        barrier: Barrier,
        gate: Gate,
        reads: Reads,
        dispatch: Dispatch,
        submit: Callable[[Tx, int, Reply], None],
        start: Callable[[str, Work, Reply], object],
        *,
        config: NodeConfig,
        machine: StateMachine,
        replica: Replica,
    ) -> None:
        self._config, self._machine, self._replica = config, machine, replica
        self._barrier, self._gate, self._reads = barrier, gate, reads
        self._dispatch, self._submit, self._start = dispatch, submit, start
        self._decoders = Decoders()
        self._repeats = Repeats(barrier, reads, self._holds, machine=machine)
        self._sql = [Sandbox(memory_bytes_max=MEMORY_BYTES_MAX, module=sql.__name__) for _ in range(PROCESSES)]
        self._queries = Places(OPEN_MAX, "queries are open on this node, that is the limit")

    def close(self) -> None:
        self._decoders.close()
        for process in self._sql:
            process.close()

    # ------------------------------------------------------------ loading

    def get_state(self, args: requests.GetState, reply: Reply) -> Work | None:
        at = args.at
        if at is None:
            self._barrier.run(args.consistency, partial(self._show_present, args, reply), reply)
        elif at.startswith("@") or is_snapshot(at):
            self._barrier.run(args.consistency, partial(self._show_snapshot, args, at, reply), reply)
        else:
            return self._show_past(args, at, reply)
        return None

    def _show_present(self, args: requests.GetState, reply: Reply) -> None:
        versions = self._machine.of_versions
        found: SmallSpace | PinnedVersion = versions.read_small(args.space) or unwrap(versions.glance(args.space))
        if not self._show_at_once(args, reply, found, etag := _etag(found)):
            pinned = unwrap(versions.pin_live(args.space, for_long=True))
            self._start("getState", self._show_decoded(args, reply, pinned, etag), reply)

    def _show_snapshot(self, args: requests.GetState, at: str, reply: Reply) -> None:
        found = self._machine.of_versions.read_small_snapshot(args.space, at)
        if found is None or not self._show_at_once(args, reply, found[0], snapshot_etag(found[1])):
            wanted = requests.GetSnapshotData(space=args.space, snapshot=at, consistency="stale")  # after the barrier
            self._reads.with_snapshot(
                wanted, lambda pinned, root: self._show(args, reply, pinned, snapshot_etag(root)), reply
            )

    async def _show_past(self, args: requests.GetState, at: str, reply: Reply) -> None:
        pinned = await self._reads.pin(args.space, at, args.consistency)
        self._barrier.guard(partial(self._show, args, reply, pinned, _etag(pinned)), reply)

    def _show(self, args: requests.GetState, reply: Reply, pinned: PinnedVersion, etag: str) -> None:
        if not self._show_at_once(args, reply, pinned, etag):
            self._start("getState", self._show_decoded(args, reply, pinned, etag), reply)

    def _show_at_once(
        self, args: requests.GetState, reply: Reply, version: SmallSpace | PinnedVersion, etag: str
    ) -> bool:
        """Replies if that needs no sandboxed process, and returns whether it did."""
        about = About(version.lvc, version.epoch, self._machine.applied_index)
        if args.if_none_match is not None and not if_none_match_holds(args.if_none_match, etag):
            reply(Answer(304, None, {"ETag": etag}, about))
            return True
        content = _content_at_once(version, CUT_BYTES_MAX if args.path else AT_ONCE_BYTES_MAX)
        if content and (shown := sandbox.show_at_once(content, args.path)) is not None:
            reply(Answer(200, shown, {"ETag": etag, **JSON_HEADERS}, about))
        elif content == b"":
            reply(_with_version(problem("not_found", sandbox.NOTHING_SAVED), etag, about))
        else:
            return False
        return True

    async def _show_decoded(self, args: requests.GetState, reply: Reply, pinned: PinnedVersion, etag: str) -> None:
        about = self._reads.about(pinned)
        try:
            shown = await self._decode([pinned], lambda content: sandbox.Show(content, args.path))
        except ProblemError as refused:
            reply(_with_version(refused.answer, etag, about))
        else:
            reply(Answer(200, shown, {"ETag": etag, **JSON_HEADERS}, about))

    # ------------------------------------------------------------ saving

    def put_state(self, args: requests.PutState, reply: Reply) -> Work | None:
        """Checks the JSON, once, and writes the bytes that differ from the present state, on condition that this has
        not changed meanwhile."""
        if (text := checked_at_once(args.data)) is None:
            return self._check_and_put(args, reply)
        self._put_checked(args if text is args.data else msgspec.structs.replace(args, data=text), reply)
        return None

    async def _check_and_put(self, args: requests.PutState, reply: Reply) -> None:
        text = await self._decode([], partial(sandbox.CheckJson, args.data), len(args.data))
        self._put_checked(await with_digest(msgspec.structs.replace(args, data=text or args.data)), reply)

    def _put_checked(self, args: requests.PutState, reply: Reply) -> None:
        if args.tx_id is not None and args.if_match is not None:
            reply = partial(self._unless_repeated, args, reply)
        if not self._put_usual(args, reply):
            self._put_when_readable(args, reply)

    def _put_usual(self, args: requests.PutState, reply: Reply) -> bool:
        """Makes the transaction of a small state on the leader, as `_write` and the service would. Returns whether it
        did."""
        if len(args.data) > small.PAYLOAD_BYTES_MAX or args.owner is not UNSET:
            return False
        versions = self._machine.of_versions
        if not (self._barrier.is_free() and self._gate.is_clear()) or (old := versions.read_small(args.space)) is None:
            return False
        whole = self._writes_whole(args, 1, old.uid)
        change = sandbox.replace_at_once(old.content, args.data, versions.page_size(old.uid), whole=whole)
        if change is None or change[0] > self._config.batch_bytes_max or args.author is UNSET:
            return False
        key = None
        if args.idempotency_key is not None:
            if (digest := self._repeats.digest_of(args)) is UNSET:
                return False
            key = Key(args.idempotency_key, digest)
        writes = [(offset, memoryview(data)) for offset, data in change[1]]
        tx = Tx(args.space, writes, Authored(args.author, key), args.epoch, None, None, None, change[0], args.tx_id)
        if args.if_match is not None:
            tx.etag = conditions.live_etag(args, versions)
        if not whole:
            tx.lvc, tx.epoch = old.lvc, old.epoch if args.epoch is None else args.epoch
            reply = partial(self._again_if_overtaken, args, reply, 1)
        self._submit(tx, change[0], reply)
        return True

    def _unless_repeated(self, args: requests.PutState, reply: Reply, answer: Answer) -> None:
        if answer.status in REFUSES_REPEATS and is_problem(answer.body) and "epoch" not in answer.body:
            self._start("putState", self._repeats.reconsider(args, answer, reply), reply)
        else:
            reply(answer)

    async def _holds(self, version: PinnedVersion, json: bytes) -> bool:
        return await self._decode([version], partial(sandbox.Holds, json=json), len(json)) == b"true"

    def _put_when_readable(self, args: requests.PutState, reply: Reply) -> None:
        self._barrier.run("stale", partial(self._put, args, reply), reply)

    def _put(self, args: requests.PutState, reply: Reply) -> None:
        """A leader saves the usual state without a ReadIndex round: if the write commits, it was still the leader."""
        if self._gate.holds("putState", args):
            self._gate.wait(partial(self._put_when_readable, args, reply), reply)
        elif not (self._replica.accepting_writes and self._put_at_once(args, reply, 1)):
            self._put_confirmed(args, reply, 1)

    def _put_confirmed(self, args: requests.PutState, reply: Reply, attempt: int) -> None:
        def put() -> None:
            if not self._repeats.replay(args, reply) and not self._put_at_once(args, reply, attempt):
                pinned = unwrap(self._machine.of_versions.pin_live(args.space, for_long=True))
                whole = self._writes_whole(args, attempt, pinned.uid)
                self._start("putState", self._put_decoded(args, reply, attempt, pinned, whole=whole), reply)

        self._barrier.run("linearizable", put, reply)

    def _put_at_once(self, args: requests.PutState, reply: Reply, attempt: int) -> bool:
        """Saves the state if that needs no sandboxed process, and returns whether it did."""
        versions = self._machine.of_versions
        old = versions.read_small(args.space) or versions.pin_live(args.space, for_long=False)
        if isinstance(old, Refusal) or len(args.data) > PLACED_BYTES_MAX:
            return False
        content = _content_at_once(old, PLACED_BYTES_MAX)
        if content is None:
            return False
        content = content if isinstance(content, bytes) else b"".join(content)
        whole = self._writes_whole(args, attempt, old.uid)
        change = sandbox.replace_at_once(content, args.data, versions.page_size(old.uid), whole=whole)
        if change is not None:
            self._write(args, reply, attempt, None if whole else old, *change)
        return change is not None

    async def _put_decoded(
        self, args: requests.PutState, reply: Reply, attempt: int, old: PinnedVersion, *, whole: bool
    ) -> None:
        task = partial(sandbox.Replace, json=args.data, page_size=old.heap.page_size, whole=whole)
        size, writes = _change_in(await self._decode([old], task, len(args.data)))
        if size > AT_ONCE_BYTES_MAX:
            reply = partial(_free_in_turns, [args.data, writes], reply)
        self._write(args, reply, attempt, None if whole else old, size, writes)

    def _writes_whole(self, args: requests.PutState, attempt: int, uid: int) -> bool:
        """Tells whether a save writes all of its state, and so needs no condition besides those of the client."""
        # Under an idempotency key, apply would keep the refusal of an attempt that was overtaken.
        if args.idempotency_key is not None or attempt == ATTEMPTS_MAX:
            return True
        if args.epoch is not None or args.if_match not in (None, ANY):
            return False
        return self._machine.of_versions.is_conditional(uid)  # apply must see that it has none

    def _write(
        self,
        args: requests.PutState,
        reply: Reply,
        attempt: int,
        base: SmallSpace | PinnedVersion | None,
        size: int,
        writes: Writes,
    ) -> None:
        """Commits a new state. `base`: the version that the writes change; None if they replace everything."""
        tx = requests.PostTx(
            space=args.space,
            writes=[
                requests.Write(offset + at, data[at : at + RANGE_BYTES])
                for offset, data in writes
                for at in range(0, len(data), RANGE_BYTES)
            ],
            size=size,
            epoch=args.epoch,
            if_match=args.if_match,
            owner=args.owner,
            tx_id=args.tx_id,
            idempotency_key=args.idempotency_key,
            author=args.author,
            made_from=self._repeats.digest_of(args),
        )
        if base is not None:
            # With the epoch, because another space of this name may reach the same LVC.
            tx.if_ = requests.If(lvc=base.lvc, epoch=base.epoch if args.epoch is None else None)
            reply = partial(self._again_if_overtaken, args, reply, attempt)
        self._dispatch("postTx", tx, reply)

    def _again_if_overtaken(self, args: requests.PutState, reply: Reply, attempt: int, answer: Answer) -> None:
        """Replies, unless the space has changed since it was read. The client's own conditions decide then."""
        code = answer.body["code"] if answer.status == 409 and is_problem(answer.body) else None
        if code == "conflict" or (code == "stale_epoch" and args.epoch is None):
            self._put_confirmed(args, reply, attempt + 1)
        else:
            reply(answer)

    # ------------------------------------------------------------ the past

    async def diff_state(self, args: requests.DiffState, reply: Reply) -> None:
        before = await self._reads.pin(args.space, args.from_, args.consistency)
        after, etag = await self._pin_with_etag(args.space, args.to, args.consistency)
        about = self._reads.about(after)
        found = await self._decode([before, after], partial(sandbox.CompareStates, limit=args.limit))
        reply(Answer(200, found, {"ETag": etag, **JSON_HEADERS}, about))

    async def _pin_with_etag(self, space: str, at: str, consistency: Consistency) -> tuple[PinnedVersion, str]:
        if not is_snapshot(at):
            pinned = await self._reads.pin(space, at, consistency)
            return pinned, _etag(pinned)
        wanted = requests.GetSnapshotData(space=space, snapshot=at, consistency=consistency)
        found: tuple[PinnedVersion, str] = await result_of(
            lambda end: self._reads.with_snapshot(wanted, lambda pinned, root: end((pinned, snapshot_etag(root))), end)
        )
        return found

    async def log_state(self, args: requests.LogState, reply: Reply) -> None:
        """Lists the values that a field has had, newest first, as many as there is time for. Asks other nodes for
        values that are older than this node's archive."""
        reads, until_s = self._reads, asyncio.get_running_loop().time() + LOG_S
        pinned = await reads.pin_or_before(args.space, args.from_, args.consistency)
        about = reads.about(pinned)
        by, values, following = self._machine.of_versions.rolled_back_by(args.space), list[FieldValue](), None
        pending, author_of = (
            self._machine.of_versions.pending_authors(args.space),
            cache(self._machine.of_versions.author),
        )
        anchor: PinnedVersion | None = pinned
        if args.anchor is not UNSET:
            anchor = await reads.pin(args.space, f"lvc:{args.anchor}", args.consistency)
        after = -1 if args.after is None else args.after
        args = msgspec.structs.replace(args, after=None)  # other nodes may be of a release without it
        while pinned.lvc > after:
            left, strict = args.limit - len(values), following is None
            backs, traced = await self._trace(pinned, anchor, args.path, left, after, strict=strict)
            if anchor is not None and traced.has_index:
                args = msgspec.structs.replace(args, anchor=anchor.lvc)
            else:
                anchor = None
            for number, json in traced.values:
                step = backs[number]
                lvc = step.newer_lvc
                token, program, address = author_of(pending.get(lvc, step.author), by.get(lvc))
                values.append(FieldValue(lvc, rfc3339(step.newer_ms), _raw(json), step.tx_id, token, program, address))
            if not backs:
                oldest, older = FieldValue(pinned.lvc, None, _raw(traced.last)), None
                if pinned.lvc and pinned.space == args.space and args.consistency != "stale":  # not a deleted one
                    older = await reads.log_elsewhere(args, pinned.lvc)
                if older is not None:
                    values = _joined([*values, oldest], older.values)
                elif oldest.value is not UNSET:
                    values.append(oldest)
                following = None if older is None else older.next
                break
            following = backs[traced.done - 1].lvc
            is_late = following and asyncio.get_running_loop().time() > until_s
            if len(values) >= args.limit or following <= after or is_late:
                break
            pinned = await reads.pin_or_before(pinned.space, f"lvc:{following}", "stale")
        values = [one for one in values if one.lvc > after]
        following = None if following is None or following <= after else following
        reply(Answer(200, exact.encode(FieldLog(values, following, args.anchor)), JSON_HEADERS, about=about))

    async def _trace(
        self, pinned: PinnedVersion, anchor: PinnedVersion | None, path: str, limit: int, after: int, *, strict: bool
    ) -> tuple[list[Back], sandbox.Traced]:
        """Finds some versions before a pinned one, and the values of a field in all of them. `strict`: refuse a path
        that the pinned version does not have. `anchor`: see `Trace`. `after`: older versions are not needed."""
        anchor = None if anchor is pinned else anchor
        _check_size(pinned)
        _check_size(anchor or pinned)
        nbytes = pinned.size + STEPS_BYTES + (0 if anchor is None else anchor.size)
        async with self._reads.memory.hold(nbytes):
            likely = limit if strict and not path else STEPS_MAX  # most saves change the whole state's value
            backs = await self._reads.back_from(pinned, steps_max=min(likely, pinned.lvc - after))
            backs = [back for back in backs if back.newer_lvc > after]
            content = await self._reads.content(pinned)
            items = None if anchor is None else await self._reads.content(anchor)
            task = sandbox.Trace(content, pinned.heap.page_size, path, backs, limit, strict, items)
            if traced := await self._reads.sliced(partial(sandbox.trace_in_slices, task)):
                return backs, traced
            return backs, msgspec.msgpack.decode(await _answered(self._decoders.do(task, nbytes)), type=sandbox.Traced)

    # ------------------------------------------------------------ SQL, and what all share

    async def post_sql(self, args: requests.PostSql, reply: Reply) -> None:
        """Runs a SQL query in a sandboxed process, which asks this node for pages of one version."""
        named = args.params.items() if isinstance(args.params, dict) else enumerate(args.params, 1)
        for name, value in named:
            if isinstance(value, int) and not -(2**63) <= value < 2**63:
                detail = f"parameter {name} is {abridged(value)}: an integer of SQLite has 64 bits"
                reply(problem("bad_request", detail))
                return
        with self._queries:
            pinned = await self._reads.pin(args.space, args.at, args.consistency)
            task = sql.Query(pinned.size, pinned.lvc, args.query, args.params, args.limit)
            reader = min(self._sql, key=lambda reader: reader.waiting)
            found = await _answered(reader.do(task, lambda at, length: self._reads.piece(pinned, at, at + length)))
            reply(Answer(200, found, JSON_HEADERS, self._reads.about(pinned)))

    async def _decode(
        self, versions: list[PinnedVersion], task: Callable[..., sandbox.Task], more_bytes: int = 0
    ) -> bytes:
        """Loads versions when there is memory for them, and runs the task on their contents. `more_bytes`: what else
        the task decodes. Raises ProblemError."""
        for pinned in versions:
            _check_size(pinned)
        nbytes = sum(pinned.size for pinned in versions) + more_bytes
        async with self._reads.memory.hold(nbytes):
            contents = [await self._reads.content(pinned) for pinned in versions]
            return await _answered(self._decoders.do(task(*contents), nbytes))


async def _answered(task: Awaitable[bytes]) -> bytes:
    """Waits for a sandboxed process. Raises ProblemError if the bytes are no state, or have no such path."""
    try:
        return await task
    except StateRefusal as refusal:
        raise ProblemError(refusal.code, str(refusal)) from None


def _free_in_turns(buffers: list[object], reply: Reply, answer: Answer) -> None:
    """Replies, and keeps each of these a little longer: to free 30 MB holds the loop for milliseconds."""
    for number in range(1, len(buffers) + 1):
        asyncio.get_running_loop().call_later(number * FREE_S, buffers.pop)
    reply(answer)


def _check_size(pinned: PinnedVersion) -> None:
    if pinned.size > CONTENT_BYTES_MAX:
        detail = f"the space has {pinned.size} bytes, a state at most {CONTENT_BYTES_MAX}"
        raise ProblemError("unsupported_media_type", detail)


def _content_at_once(pinned: SmallSpace | PinnedVersion, text_bytes_max: int) -> bytes | list[memoryview] | None:
    """Reads a content if the node itself may be able to handle it: a small one as bytes, others as their pages."""
    if isinstance(pinned, SmallSpace):
        return pinned.content
    if pinned.size <= small.BYTES_MAX:
        return pinned.read(0, pinned.size)
    # If its own checksum is wrong, it is read once more for a process, and then repaired.
    return pinned.sealed_pages() if pinned.size <= text_bytes_max else None


def _etag(version: SmallSpace | PinnedVersion) -> str:
    return live_etag(version.uid, version.epoch, version.lvc)


def _with_version(refusal: Answer, etag: str, about: About) -> Answer:
    """Adds the version to a refusal. If nothing is saved yet, its tag lets only one client save the first state."""
    return Answer(refusal.status, refusal.body, {**(refusal.headers or {}), "ETag": etag}, about)


def _raw(json: bytes | None) -> msgspec.Raw | UnsetType:
    return UNSET if json is None else msgspec.Raw(json)


def _joined(values: list[FieldValue], older: list[FieldValue]) -> list[FieldValue]:
    """Joins values of this node with older ones of another. The last value here may be the first one there, which has
    its time."""
    same = not older or exact.encode(values[-1].value) == exact.encode(older[0].value)
    return [*(values[:-1] if same else values), *older]

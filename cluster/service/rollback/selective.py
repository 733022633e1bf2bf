"""Selective rollbacks: of chosen spaces, each to its own last good state, or of a part of their states.

The leader examines states in a sandboxed process (cluster/sandbox/last_good.py), finds the new state of each chosen
space, and proposes one entry for all (node/rollback/new_content.py). It examines a space again if that changes
meanwhile. To make this loop end, it defers writes to the chosen spaces for the last few milliseconds, and for longer if
that is not enough.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from functools import partial
from itertools import chain, islice, pairwise
from os.path import commonprefix
from time import perf_counter
from typing import Any, Final, NamedTuple

import msgspec
from msgspec import UNSET, UnsetType

from lastgood import requests
from lastgood.answers import FieldChange, SpaceMended, SpacesRolledBack
from lastgood.names import ago_of
from lastgood_server.cluster.answer import Answer, ProblemError, Reply, is_problem, rfc3339
from lastgood_server.cluster.sandbox import last_good as mending
from lastgood_server.cluster.sandbox.last_good import Job, Judge, Made, Mend
from lastgood_server.cluster.sandbox.process import Sandbox, StateRefusal
from lastgood_server.cluster.service import conditions
from lastgood_server.cluster.service.conditions import operation_of
from lastgood_server.cluster.service.host import NodeParts
from lastgood_server.cluster.service.reads import PIECE_BYTES, Reads, before_lvc
from lastgood_server.cluster.service.rollback.point_in_time import BulkRollbacks, each, touched_by
from lastgood_server.cluster.service.staging import StageQueue
from lastgood_server.cluster.service.timeline import with_time
from lastgood_server.cluster.service.writes import Writes
from lastgood_server.cluster.threads import called_back
from lastgood_server.node.apply.disk_reserve import RESTORED
from lastgood_server.node.archive.step import Back
from lastgood_server.node.log import commands as ops
from lastgood_server.node.log.levels import SELECTIVE
from lastgood_server.node.log.results import Refusal
from lastgood_server.node.reads.pinned import PinnedVersion
from lastgood_server.node.rollback.catch_up import brief
from lastgood_server.node.rollback.count import changes_since, rolled_back
from lastgood_server.node.rollback.new_content import encode_replacements
from lastgood_server.node.snapshots.take import UPDATE
from lastgood_server.node.state.registry import Registry
from lastgood_server.node.tables.bulk import BulkWayBack
from lastgood_server.node.writes.catalogue import in_progress

NAMES_A_TICK: Final = 4_096
LOOKED_AT: Final = 128  # spaces whose states are read at once
HEAD_BYTES: Final = 16  # enough to tell a state or a database from other content
LOOKED_BYTES: Final = 4 << 20
MENDED: Final = 16  # of these, examined together with their past
STATE_BYTES_MAX: Final = 64 << 20  # of one space, and of all changes together
STEPS: Final = (16, 128, 1_024)  # steps back into the past of a space, at first and later
PAST_BYTES_MAX: Final = 256 << 20  # of one space, and of all shortcuts together
SPACES_MAX: Final = 131_072  # that may change
TOLD_MAX: Final = 10_000
TOLD_A_TICK: Final = 256
DEFERRED_S: Final = 0.05  # longest time for which other writes are deferred
PATIENCE: Final = (1, 1, 4, 16, 64, 64, 64, 64, 64, 64)  # DEFERRED_S and LAST_FEW times this, in each attempt
# If at most so many spaces changed meanwhile, they are examined again while other writes are deferred.
LAST_FEW: Final = 256
LAST_GOOD: Final = "the last good state"
BY_UNKNOWN: Final = "it is no longer known who has changed it"
DELETED: Final = "it is deleted"
MEMBERS_TOLD: Final = 5
INLINE_BYTES_MAX: Final = 256 << 10  # in one entry; more is staged
REPLACEMENT_BYTES: Final = 40  # besides its content


class Found(NamedTuple):
    """New state of a chosen space. `at_ms`: the end of the time in which it had this state."""

    name: str
    replacement: ops.Replacement
    page_size: int
    at_ms: int | None
    made: Made


class _Shortcut(NamedTuple):
    """Cached steps from the version `base` of a space to its good states. If the space changes meanwhile, they save
    reading its whole past again, which would take longer than the pauses between its writes."""

    base: int
    steps: list[Back]  # from `base`, one to each good state
    without: frozenset[str]  # members that have none
    then: _Then | None

    @property
    def nbytes(self) -> int:
        contents = () if self.then is None else (self.then.content, self.then.after or b"")
        return sum(step.nbytes for step in self.steps) + sum(map(len, contents))


class _Then(NamedTuple):
    """State of a space at the moment to go back to. `after`: see `Job`."""

    lvc: int
    content: bytes
    after: bytes | None


def is_selective(args: requests.PostRollbacks) -> bool:
    """True if the request chooses spaces or parts of states, by condition, member, author or name."""
    return any(one is not UNSET for one in (args.where, args.only, args.changed_by, args.names))


def is_by(named: str, token: str | None, program: str | None) -> bool:
    """True if `named` is that token, or that program, with or without its version."""
    return named in (token, program) or (program or "").startswith(f"{named} ")


class Selective:
    """Handles all rollbacks of many spaces, and passes the ones that are not selective to `bulk`. Loop thread only."""

    def __init__(self, host: NodeParts, reads: Reads, writes: Writes, staging: StageQueue, bulk: BulkRollbacks) -> None:
        self.host, self.reads, self.writes, self.staging, self._bulk = host, reads, writes, staging, bulk
        self._reader = Sandbox(module="lastgood_server.cluster.sandbox.last_good")
        self._running = asyncio.Lock()  # one such rollback keeps a node busy
        self._last: tuple[ops.Ident | None, Any] = None, None  # the last request that was done, and its answer

    def close(self) -> None:
        self._reader.close()

    def post_rollbacks(self, args: requests.PostRollbacks, reply: Reply) -> Any:
        """Handles a rollback of many spaces, also a dry run."""
        at = args.to if isinstance(args.at, UnsetType) else args.at
        if is_selective(args) or (at is not None and ago_of(at) is not None):
            return self._post(args, at, reply)
        return self._bulk.post_rollbacks(args, reply)

    async def _post(self, args: requests.PostRollbacks, at: str | None, reply: Reply) -> None:
        started = perf_counter()
        at = None if at is None else await with_time(self.host, at)
        if not is_selective(args):
            if (waiting := self._bulk.post_rollbacks(args, reply, at)) is not None:
                await waiting
            return
        async with self._running:
            answer = await _Search(self, args, at).run()
            if answer.replayed and self._last[0] == conditions.identity(args):
                answer.body = self._last[1]  # the log knows only the counts, and not which spaces have stayed
            elif not args.dry_run:
                self._last = conditions.identity(args), answer.body
        body = answer.body
        if isinstance(body, SpacesRolledBack) and body.took_ms is not None:
            answer.body = msgspec.structs.replace(body, took_ms=round((perf_counter() - started) * 1000, 3))
        reply(answer)

    async def content(self, pinned: PinnedVersion) -> bytes:
        if pinned.size <= PIECE_BYTES:  # the usual case, and there may be a hundred thousand
            return await self.reads.piece(pinned, 0, pinned.size)
        return b"".join([piece async for piece in self.reads.pieces(pinned, 0, pinned.size)])

    async def do(self, task: mending.Task) -> bytes:
        """Runs a task in the sandboxed process. Raises ProblemError."""
        try:
            return await self._reader.do(task)
        except StateRefusal as refusal:
            raise ProblemError(refusal.code, str(refusal)) from None


class _Search:
    """One rollback: finds the chosen spaces and the new state of each, and proposes them."""

    def __init__(self, parent: Selective, args: requests.PostRollbacks, at: str | None) -> None:
        """`at`: the moment that the request names."""
        self._parent, self._host, self._reads, self._args = parent, parent.host, parent.reads, args
        self._machine = parent.host.machine
        self._where = None if isinstance(args.where, UnsetType) else args.where
        self._only = None if isinstance(args.only, UnsetType) else args.only
        self._by = None if isinstance(args.changed_by, UnsetType) else args.changed_by
        self._target = self._moment(at)
        self._found: dict[int, Found] = {}  # by uid
        self._without: dict[str, str] = {}  # name -> why that space, or a part of it, is not rolled back
        self._shortcuts: dict[int, _Shortcut] = {}  # by uid
        self._seen = self._unknown = self._shortcut_bytes = 0
        label = None if self._target is None else self._target.snapshot
        self._label = label if label is not None and label.startswith("@") else None
        self._had_moment = False  # some space had a state at the moment to go back to
        self._undoes = False  # undoes a rollback of a part of these states
        self._takes: set[int] = set()  # numbers of the bulk snapshots that the moment means

    def _moment(self, at: str | None) -> conditions.Moment | None:
        """Checks the request and returns the moment to go back to; None for the last good state. Raises
        ProblemError."""
        args = self._args
        if args.steps or args.fence is not None or args.keep_new:
            raise ProblemError("bad_request", "with where, only, changed_by or names nothing but these spaces changes")
        if conditions.moments_named(args) > 1:
            raise ProblemError("bad_request", "at most one of to, update and at may be given")
        if not isinstance(args.update, UnsetType):
            at = f"update:{args.update}"
        if at is None:
            if self._where is None:
                raise ProblemError("bad_request", "name a moment to go back to, or with where what is bad")
            return None
        moment, alone = conditions.moment_of(at), not isinstance(args.names, UnsetType) and len(args.names) == 1
        if not alone and (moment.lvc is not None or (moment.snapshot or "").isdigit()):
            raise ProblemError("bad_request", f"many spaces go back to a time, @label or update:LABEL, not to {at!r}")
        if moment.at_ms is not None:
            label = moment.snapshot
            if label is not None and self._machine.registry.knows_label(args.prefix or "", label):
                return conditions.Moment(snapshot=label)
            return conditions.Moment(at_ms=conditions.check_past(moment.at_ms, self._host.feed.wall_ms()))
        return moment

    async def run(self) -> Answer:
        """Runs the rollback or dry run. Raises ProblemError."""
        args, writes = self._args, self._parent.writes
        writes.need(SELECTIVE, "a rollback of only what is bad")
        if not args.dry_run and writes.replayed(args):
            return await self._propose({}, None)
        await self._parent.do(mending.Check(self._where, self._only))
        await self._reads.caught_up()
        registry, label = self._machine.registry, self._label
        self._undoes = self._only is not None and label is not None and registry.is_way_back(label)
        names = await self._names()
        if self._undoes:
            names = _changed_by(registry, self._to, names)
        self._takes = self._bulk_snapshots()
        await self._look(names)
        self._seen, unknown = len(names), self._unknown
        if self._where is not None and names and unknown == len(names):
            detail = f"none of {unknown} spaces has what the condition names: {self._where}"
            raise ProblemError("not_found", f"{detail} (paths are written a/b; a text is not compared with a number)")
        if self._without and not self._had_moment:
            self._check_known(commonprefix(names) if args.prefix is None else args.prefix)  # noqa: RUF071
        if self._undoes:
            self._name_deleted()
        if not args.dry_run:
            return await self._commit()
        conditions.unwrap(await self._reads.sliced(lambda: _outside_updates(self._machine.registry, self._found)))
        return await self._seen_only()

    def _bulk_snapshots(self) -> set[int]:
        """Returns the numbers of the bulk snapshots that a full rollback would go back to. Single spaces may have newer
        snapshots with the same label."""
        label, prefix = self._label, self._args.prefix
        if label is None or (prefix is None and self._args.names is not UNSET):
            return set()
        return {take.seq for take in self._machine.registry.bulk.labelled(label[1:], prefix)}

    def _name_deleted(self) -> None:
        """Lists the spaces in which a rollback can't be undone, because they are deleted."""
        args = self._args
        named = None if isinstance(args.names, UnsetType) else set(args.names)
        for space in touched_by(self._machine.registry, self._to):
            is_meant = space.name.startswith(args.prefix or "") and (named is None or space.name in named)
            if space.gone is not None and is_meant:
                self._without[space.name] = DELETED
                self._seen += 1

    def _check_known(self, prefix: str) -> None:
        """Raises ProblemError if the moment is a label or an update that no space below the prefix has had."""
        registry, to = self._machine.registry, self._to
        if self._label is not None:
            is_known = registry.knows_label(prefix, to)
        else:
            is_known = not to.startswith(UPDATE) or registry.updates.named(to.removeprefix(UPDATE), prefix) is not None
        if not is_known:
            raise ProblemError("not_found", f"{to!r} is not known over spaces below {prefix!r}, or no longer")

    async def _seen_only(self) -> Answer:
        """Answer without a change: for a dry run, or if no space has to change."""
        body = SpacesRolledBack(self._args.prefix, len(self._found), 0, 0, 0, dry_run=self._args.dry_run)
        return Answer(200, await self._told(body))

    async def _told(self, body: SpacesRolledBack) -> SpacesRolledBack:
        """Adds the details of each space to an answer."""
        found = sorted(self._found.values(), key=lambda one: one.name)
        spaces: list[SpaceMended] = []
        for number, one in enumerate(found[:TOLD_MAX], 1):
            changes = msgspec.json.decode(one.made.changes, type=list[FieldChange])
            spaces.append(SpaceMended(one.name, one.replacement.lvc, rfc3339(one.at_ms), changes, one.made.more))
            if number % TOLD_A_TICK == 0:
                await asyncio.sleep(0)
        writers = body.writers
        if body.dry_run:
            writers = self._parent.writes.writers_of([one.name for one in found])
        without = [f"{name}: {why}" if why else name for name, why in sorted(self._without.items())]
        return msgspec.structs.replace(
            body, to=self._to, writers=writers, seen=self._seen, spaces=spaces, without=without[:TOLD_MAX]
        )

    @property
    def _to(self) -> str:
        moment = self._target
        if moment is None:
            return LAST_GOOD
        if moment.lvc is not None:
            return f"lvc:{moment.lvc}"
        return moment.snapshot or rfc3339(moment.at_ms) or ""

    # ------------------------------------------------------------ choosing spaces

    async def _names(self) -> list[str]:
        """Names of the spaces to examine. Raises ProblemError."""
        args, registry = self._args, self._machine.registry
        if not isinstance(args.names, UnsetType):
            names = list(dict.fromkeys(args.names))
            for name in names:
                if name not in registry.by_name:
                    raise ProblemError("not_found", f"there is no space {name!r}")
            below = [name for name in names if name.startswith(args.prefix or "")]
            if names and not below:
                raise ProblemError("not_found", f"no space begins with {args.prefix!r} among these names")
            return below
        if args.prefix is not None:
            return await names_below(registry, args.prefix)
        label = self._label
        if label is None:
            raise ProblemError("bad_request", "name the spaces: a prefix, names, or the @label of a rollback")
        names = registry.names_at(label)
        if not names and not self._undoes:
            raise ProblemError("not_found", f"no snapshots {label!r} of many spaces are known: name a prefix")
        return names

    async def _look(self, names: Sequence[str]) -> None:
        """Examines spaces, and finds the new state of each one that is chosen. Raises ProblemError."""
        await each([names[at : at + LOOKED_AT] for at in range(0, len(names), LOOKED_AT)], self._look_at_some)
        if len(self._found) > SPACES_MAX:
            raise ProblemError("too_large", f"{len(self._found)} spaces would go back, at most {SPACES_MAX} at once")
        nbytes = sum(len(one.replacement.content) for one in self._found.values())
        if nbytes > STATE_BYTES_MAX:
            detail = f"{nbytes} bytes would change, packed, at most {STATE_BYTES_MAX} at once: take fewer spaces"
            raise ProblemError("too_large", detail)

    async def _look_at_some(self, names: Sequence[str]) -> None:
        pinned: list[PinnedVersion] = await self._reads.sliced(partial(self._machine.pin_slices, names))
        some: list[tuple[PinnedVersion, bytes]] = []
        nbytes = 0
        for one in pinned:
            self._without.pop(one.space, None)  # it may have changed since
            if one.size > STATE_BYTES_MAX:
                head = await self._reads.piece(one, 0, HEAD_BYTES)
                if (self._where is not None or self._only is not None) and not mending.is_readable(head):
                    self._unknown += 1
                    continue
                self._without[one.space] = f"it has {one.size} bytes, at most {STATE_BYTES_MAX} are looked at"
                continue
            if nbytes + one.size > LOOKED_BYTES and some:
                await self._choose(some)
                some, nbytes = [], 0
            some.append((one, await self._parent.content(one)))
            nbytes += one.size
        await self._choose(some)

    async def _choose(self, some: list[tuple[PinnedVersion, bytes]]) -> None:
        if self._where is not None and some:
            verdicts = await self._judged(self._where, some)
            self._unknown += verdicts.count(mending.UNKNOWN)
            some = [one for one, verdict in zip(some, verdicts, strict=True) if verdict == mending.BAD]
        for start in range(0, len(some), MENDED):
            await self._mend(some[start : start + MENDED])

    async def _judged(self, where: str, some: list[tuple[PinnedVersion, bytes]]) -> list[int]:
        """Tells for each state whether it is bad. If the process fails, each state is tried alone, so that one that
        can't be read in time does not affect the others."""
        try:
            return list(await self._parent.do(Judge([content for _, content in some], where)))
        except ProblemError as refused:
            if refused.answer.status == 400:
                raise
            if len(some) > 1:
                return [verdict for one in some for verdict in await self._judged(where, [one])]
            self._without[some[0][0].space] = _detail(refused)
            return [mending.UNKNOWN]

    # ------------------------------------------------------------ finding new states

    async def _mend(self, some: list[tuple[PinnedVersion, bytes]]) -> None:
        todo = await self._last_few(some) if self._target is None else await self._then_of(some)
        while todo:
            again = []
            for past, made in zip(todo, await self._made(todo), strict=True):
                if made.why is not None and not made.used and past.made is not None:
                    self._keep(past, past.made)  # the past is too long: keep the result from its newer part
                elif made.without and made.why is None and await self._go_back(past, made):
                    again.append(past)
                else:
                    self._keep(past, made)
            todo = again

    async def _made(self, todo: list[_Past]) -> list[Made]:
        jobs = [past.job(self._machine.registry) for past in todo]
        try:
            raw = await self._parent.do(Mend(jobs, self._where, self._only))
        except ProblemError as refused:
            if refused.answer.status == 400:
                raise
            if len(todo) > 1:
                return [made for past in todo for made in await self._made([past])]
            return [Made([], without=[""], why=_detail(refused))]
        return msgspec.msgpack.decode(raw, type=list[Made])

    async def _last_few(self, some: list[tuple[PinnedVersion, bytes]]) -> list[_Past]:
        """Collects the last few states of each space."""
        pasts = [_Past(*one) for one in some]
        slices = partial(self._machine.few_back_slices, [past.pinned for past in pasts])
        for past, steps in zip(pasts, await self._reads.sliced(slices), strict=True):
            past.add(steps)
            if (shortcut := self._shortcuts.get(past.pinned.uid)) is not None:
                while past.oldest > shortcut.base and await self._add_steps(past):
                    pass
                past.take(shortcut)
            if not past.steps:
                await self._add_steps(past)
        return pasts

    async def _then_of(self, some: list[tuple[PinnedVersion, bytes]]) -> list[_Past]:
        """Collects the state of each space at the time to go back to, without spaces that stay as they are."""
        pasts = [await self._past(*one) for one in some]
        return [past for past in pasts if past is not None]

    async def _past(self, pinned: PinnedVersion, content: bytes) -> _Past | None:
        past = _Past(pinned, content)
        if (shortcut := self._shortcuts.get(pinned.uid)) is not None:
            past.then = shortcut.then
            return past
        try:
            then = await self._then(pinned.space, pinned.uid)
            if then.uid != pinned.uid:  # another space had the name then
                raise ProblemError("not_found", "it was made later")
        except ProblemError as refused:
            if await self._was_changed_by(pinned, 0):
                self._without[pinned.space] = _detail(refused)
            return None
        self._had_moment = True
        if not await self._was_changed_by(pinned, then.lvc):
            return None
        if then.lvc == pinned.lvc:
            if self._where is not None:
                self._without[pinned.space] = mending.SAME
            return None
        after = await self._after(then) if self._undoes else None
        past.then = _Then(then.lvc, await self._parent.content(then), after)
        return past

    async def _after(self, then: PinnedVersion) -> bytes | None:
        """Returns the content that a rollback made of `then`, or the first one after it that is kept."""
        with suppress(ProblemError):  # the space was deleted meanwhile
            try:
                done = await self._reads.pin(then.space, f"lvc:{then.lvc + 1}", "linearizable")
            except ProblemError as refused:
                body = refused.answer.body
                if not is_problem(body) or body.get("after_lvc") is None:
                    raise
                done = await self._reads.pin(then.space, f"lvc:{body['after_lvc']}", "linearizable")
            return await self._parent.content(done)
        return None

    async def _was_changed_by(self, pinned: PinnedVersion, lvc: int) -> bool:
        """True if the request names no author, or that author has changed the space since that version."""
        return self._by is None or self._has_author(
            pinned.space, await self._reads.authors(pinned.space, lvc, pinned.lvc)
        )

    def _has_author(self, name: str, authors: Collection[tuple[str | None, str | None]]) -> bool:
        """True if the request's author is among these. If that is unknown, lists the space in the answer."""
        found = any(is_by(self._by or "", *author) for author in authors)
        if not found and (None, None) in authors:
            self._without[name] = BY_UNKNOWN
        return found

    async def _then(self, name: str, uid: int) -> PinnedVersion:
        """Returns the state to go back to. Raises ProblemError."""
        moment = self._target or conditions.Moment()
        if moment.at_ms is None:
            return await self._reads.pin(name, self._to_of(uid), "stale" if moment.lvc is None else "linearizable")
        try:
            return await self._reads.pin_at_time(name, moment.at_ms)
        except ProblemError as refused:
            lvc = before_lvc(refused)
            if lvc is None or not self._args.or_before:
                raise
            return await self._reads.pin(name, f"lvc:{lvc}", "linearizable")

    def _to_of(self, uid: int) -> str:
        """Returns the id of the space's part of the bulk snapshots that are meant; without one, the named moment."""
        space = brief(self._machine.registry, uid) if self._takes else None
        if space is None:
            return self._to
        return next((str(one) for take, one in space.taken if take in self._takes and one in space.snapshots), self._to)

    async def _go_back(self, past: _Past, made: Made) -> bool:
        """Reads further into the past of a space, for members that `made` has no good value for. Returns False if
        there is nothing older."""
        if past.then is not None:
            return False
        if past.shortcut is not None:
            if past.shortcut.without.issuperset(made.without):
                return False
            past.steps, past.shortcut = past.steps[: len(past.steps) - len(past.shortcut.steps)], None
            return True
        past.made, known = made if made.used else None, len(past.steps)
        while len(past.steps) <= 2 * known and await self._add_steps(past):  # twice as far: all is examined again
            pass
        return len(past.steps) > known

    async def _add_steps(self, past: _Past) -> bool:
        """Reads some more steps back. Returns False if there are none."""
        if past.nbytes > PAST_BYTES_MAX:
            return False
        at, lvc = past.pinned, past.oldest
        try:
            if past.steps:
                at = await self._reads.pin_or_before(past.pinned.space, f"lvc:{lvc}", "linearizable")
            if at.lvc != lvc:  # the state itself is no longer stored
                content, size = await self._parent.content(at), at.heap.page_size
                pages = [(start // size, content[start : start + size]) for start in range(0, len(content), size)]
                past.add([Back(lvc, 0, None, at.lvc, at.size, pages)])
            found = await self._reads.back_from(at, steps_max=STEPS[min(past.rounds, len(STEPS) - 1)])
        except ProblemError as refused:
            if refused.answer.status != 404:
                raise
            return False  # a space that was deleted meanwhile must not stop the others
        past.add(found)
        past.rounds += 1
        return bool(found)

    def _keep(self, past: _Past, made: Made) -> None:
        name, uid = past.pinned.space, past.pinned.uid
        if self._by is not None and past.then is None and uid not in self._shortcuts:
            since = {step.author for step in (past.steps[: made.used[-1] + 1] if made.used else past.steps)} or {0}
            if not self._has_author(name, [self._reads.author(number)[:2] for number in since]):
                return
        if made.without or made.why:
            members = ", ".join(filter(None, made.without[:MEMBERS_TOLD]))
            more = f" and {len(made.without) - MEMBERS_TOLD} more" if len(made.without) > MEMBERS_TOLD else ""
            self._without[name] = made.why or members + more
        if made.size is None:
            return
        if past.then is None:
            step = past.steps[made.used[-1]]
            lvc, at_ms = step.lvc, step.newer_ms - 1 if step.newer_ms else None
        else:
            lvc, at_ms = past.then.lvc, None if self._target is None else self._target.at_ms
        undone = None
        if self._only is None and (now := brief(self._machine.registry, uid)) is not None:
            undone = changes_since(now, lvc)
        replacement = ops.Replacement(uid, past.pinned.lvc, lvc, made.size, tuple(made.pages), made.content, undone)
        self._found[uid] = Found(name, replacement, past.pinned.heap.page_size, at_ms, made)
        is_long = past.pinned.lvc - min(lvc, past.oldest) > STEPS[0]
        if is_long and self._shortcut_bytes < PAST_BYTES_MAX:
            before, self._shortcuts[uid] = self._shortcuts.get(uid), past.shortened(made)
            self._shortcut_bytes += self._shortcuts[uid].nbytes - (0 if before is None else before.nbytes)

    # ------------------------------------------------------------ the entry that switches all spaces

    async def _commit(self) -> Answer:
        """Proposes the new states, until no space has changed meanwhile. Raises ProblemError."""
        staged, tx = dict[int, Found](), None
        if sum(len(one.replacement.content) + REPLACEMENT_BYTES for one in self._found.values()) > INLINE_BYTES_MAX:
            staged = dict(self._found)
            tx = await self._stage(staged)
        try:
            for patience in PATIENCE:
                moved = await self._moved()
                if len(moved) > LAST_FEW * patience:
                    await self._look_again(moved)
                    continue
                with self._host.pipeline.deferring({one.name for one in self._found.values()}, DEFERRED_S * patience):
                    for _ in range(2):  # writes that were already on their way may come first
                        await self._look_again(await self._moved())
                        if not self._found:
                            return await self._seen_only()
                        answer = await self._propose(staged, tx)
                        if answer.status != 429:
                            return answer
            detail = f"these spaces change too fast to be taken back, {len(PATIENCE)} times: stop who writes to them"
            raise ProblemError("rate_limited", detail)
        finally:
            if tx is not None:
                self._parent.staging.end(tx.stage or "")

    async def _stage(self, staged: dict[int, Found]) -> ops.Tx:
        raw = encode_replacements([one.replacement for one in staged.values()])
        told: asyncio.Future[ops.Tx | Answer] = asyncio.get_running_loop().create_future()
        await self._parent.staging.run(
            ops.Tx("", [(0, memoryview(raw))]), lambda tx, reply: told.set_result(tx), told.set_result, prefix=RESTORED
        )
        found = await told
        if isinstance(found, Answer):
            raise ProblemError.of(found)
        return found

    async def _moved(self) -> list[int]:
        """Uids of chosen spaces that have changed since they were examined."""
        bases = [(uid, one.replacement.base) for uid, one in self._found.items()]
        found: list[int] = await self._reads.sliced(partial(self._machine.moved_slices, bases))
        return found

    async def _look_again(self, moved: list[int]) -> None:
        names = [self._found.pop(uid).name for uid in moved]
        if names:
            await self._look(names)

    async def _propose(self, staged: dict[int, Found], tx: ops.Tx | None) -> Answer:
        args, found = self._args, self._found
        spaces = [one.replacement for uid, one in found.items() if staged.get(uid) is not one]
        room: dict[int, int] = {}
        for one in found.values():
            room[one.page_size] = room.get(one.page_size, 0) + len(one.replacement.pages)
        operation = operation_of(
            ops.ReplaceSpacesOp, args, to=self._to, spaces=spaces, room=room, only=self._only,
            stage=None if tx is None else tx.stage, stage_parts=0 if tx is None else tx.stage_parts,
            without=[uid for uid in staged if uid not in found],
        )  # fmt: skip
        nbytes = sum(len(one.content) + REPLACEMENT_BYTES for one in spaces)
        propose = partial(self._parent.writes.roll_back_spaces, operation, args, nbytes=nbytes)
        answer: Answer = await called_back(propose)
        if isinstance(answer.body, SpacesRolledBack) and not answer.replayed:
            answer.body = await self._told(answer.body)
        return answer


def _changed_by(registry: Registry, undo: str, names: list[str]) -> list[str]:
    """Returns those of these spaces that the rollback with this undo label has changed; all, if it has not listed them.
    In the others, the first change after the label is a client's."""
    if not all(take.uids or isinstance(take, BulkWayBack) for take in registry.bulk.labelled(undo[1:], None)):
        return names
    changed = set(registry.names_at(undo))
    return [name for name in names if name in changed]


def _outside_updates(registry: Registry, found: dict[int, Found]) -> Iterator[Refusal | bool | None]:
    """Checks in slices that no open update covers these spaces, as the entry would."""
    for uid, one in found.items() if registry.updates.open else ():
        space = registry.by_uid.get(uid)
        if space is not None and (update := registry.update_over(space)):
            yield in_progress(update, f"space {one.name!r}")
            return
        yield None
    yield True


def _detail(refused: ProblemError) -> str:
    body = refused.answer.body
    return str(body["detail"]) if is_problem(body) else ""


class _Past:
    """Past of one chosen space: `then`, the content that it goes back to, or `steps` that lead back from the present
    content."""

    def __init__(self, pinned: PinnedVersion, content: bytes) -> None:
        self.pinned, self.content = pinned, content
        self.steps: list[Back] = []
        self.nbytes = self.rounds = 0
        self.then: _Then | None = None
        self.made: Made | None = None  # from fewer steps, which had good values for only some members
        self.shortcut: _Shortcut | None = None  # which the steps end with

    @property
    def oldest(self) -> int:
        """LVC that the steps lead to."""
        return self.steps[-1].lvc if self.steps else self.pinned.lvc

    def add(self, steps: list[Back]) -> None:
        self.steps += steps
        self.nbytes += sum(step.nbytes for step in steps)

    def job(self, registry: Registry) -> Job:
        then, after = (None, None) if self.then is None else (self.then.content, self.then.after)
        pinned = self.pinned
        space = brief(registry, pinned.uid) if pinned.epoch != pinned.uid else None  # else it never went back
        skipped = [] if space is None else rolled_back(space, pinned.lvc)
        return Job(self.content, pinned.heap.page_size, self.steps, then, after, skipped)

    def shortened(self, made: Made) -> _Shortcut:
        """Joins the steps between the good states that were used."""
        steps = []
        for before, last in pairwise([-1, *made.used]):
            pages = dict(chain.from_iterable(step.pages for step in self.steps[before + 1 : last + 1]))
            steps.append(msgspec.structs.replace(self.steps[last], pages=[*pages.items()]))
        return _Shortcut(self.pinned.lvc, steps, frozenset(made.without), self.then)

    def take(self, shortcut: _Shortcut) -> None:
        """Goes on by a shortcut, if the steps lead to its beginning."""
        newer = [step for step in self.steps if step.lvc >= shortcut.base]
        if newer and newer[-1].lvc == shortcut.base:
            self.steps, self.shortcut = newer + shortcut.steps, shortcut


async def names_below(registry: Registry, prefix: str) -> list[str]:
    """Lists all spaces whose names begin with `prefix`, some in each tick of the loop: there may be millions. Raises
    ProblemError."""
    names = list(islice(registry.shown_from("", prefix), NAMES_A_TICK))
    while len(names) % NAMES_A_TICK == 0 and names:
        await asyncio.sleep(0)
        more = list(islice(registry.shown_from(f"{names[-1]}\0", prefix), NAMES_A_TICK))
        if not more:
            break
        names += more
    if not names:
        raise ProblemError("not_found", f"no space begins with {prefix!r}")
    return names

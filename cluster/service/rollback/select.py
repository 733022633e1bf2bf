"""Selects the spaces of a rollback that chooses some, and finds the state that its moment means for each. Names and
authors only remove spaces; they never change what a moment means."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Generator, Iterable, Iterator
from functools import partial
from itertools import islice
from os.path import commonprefix
from typing import Any, Final, NoReturn, TypeAlias, TypeVar
from urllib.parse import unquote

from msgspec import UNSET, UnsetType

from lastgood_server.cluster.answer import ProblemError, is_problem
from lastgood_server.cluster.service.conditions import unwrap
from lastgood_server.cluster.service.host import NodeParts
from lastgood_server.cluster.service.reads import Author, Reads, before_lvc
from lastgood_server.cluster.service.rollback.ask import Ask
from lastgood_server.node.log.results import Refusal, SnapshotInfo
from lastgood_server.node.reads.at_time import had
from lastgood_server.node.reads.changed_since import A_SLICE
from lastgood_server.node.reads.pinned import PinnedVersion, pin_snapshot
from lastgood_server.node.rollback.count import Run
from lastgood_server.node.rollback.resolve import (
    Apart,
    Resolved,
    Spared,
    Together,
    never_had,
    resolve,
    resolve_named,
)
from lastgood_server.node.snapshots.take import UPDATE
from lastgood_server.node.state.registry import Registry
from lastgood_server.node.state.space_cache import Deleted

NAMES_A_TICK: Final = 4_096
OTHERS_MAX: Final = 1_000  # names of authors in an answer

UNKNOWN_AUTHOR: Final[Author] = (None, None)
Then: TypeAlias = PinnedVersion | Spared | str  # the state to go back to, or why there is none

T = TypeVar("T")


class Selection:
    """The spaces of one request. `names`: those to examine. `deleted`: those that it is about, but that were deleted
    since its moment."""

    def __init__(self, host: NodeParts, reads: Reads, ask: Ask) -> None:
        self._host, self._reads, self._ask = host, reads, ask
        self._resolved: Resolved | None = None
        self._at_time = None if ask.at_ms is None else StatesAtTime(reads, ask.at_ms, or_before=ask.args.or_before)
        self.names: list[str] = []
        self.deleted: list[str] = []
        self._had_moment = False

    @property
    def _registry(self) -> Registry:
        return self._host.machine.registry

    @property
    def earlier(self) -> int:
        return 0 if self._at_time is None else self._at_time.earlier

    async def select(self) -> None:
        """Resolves the moment and lists the spaces. Raises ProblemError."""
        ask, prefix = self._ask, self._ask.args.prefix
        if ask.moment is not None and ask.moment.snapshot is not None:
            is_named = ask.is_undo or ask.to.isdigit() or (prefix is None and ask.names is not None)
            find = resolve_named if is_named else partial(resolve, prefix=prefix)
            self._resolved = unwrap(await self._reads.sliced(lambda: _answering(find(self._registry, ask.to))))
        if ask.moment is not None:
            named = None if ask.names is None else set(ask.names)
            deleted: list[str] = await self._reads.sliced(lambda: _answering(self._deleted()))
            self.deleted = [name for name in deleted if named is None or name in named]
        self.names = await self._names()

    def _deleted(self) -> Generator[None, None, list[str]]:
        registry, moment, prefix = self._registry, self._resolved, self._ask.args.prefix or ""
        if isinstance(moment, Together):
            return [*(yield from moment.deleted(registry, prefix)).values()]
        if isinstance(moment, Apart):
            since_ms = yield from moment.newest_ms(registry, prefix)
            return [*(yield from moment.deleted(registry, prefix, since_ms)).values()]
        found, at_ms = list[str](), self._ask.at_ms
        for number, (_, uid, name) in enumerate(registry.gone[::-1] if at_ms is not None else (), 1):
            space = registry.look_up(uid) if name.startswith(prefix) else None
            if space is not None and space.gone is not None and at_ms is not None and space.gone.at_ms >= at_ms:
                found += [name] * isinstance(had(registry, name, at_ms), Deleted)
            if number % A_SLICE == 0:
                yield None
        return found

    async def _names(self) -> list[str]:
        ask, registry, moment, prefix = self._ask, self._registry, self._resolved, self._ask.args.prefix
        if ask.names is not None:
            for name in ask.names:
                if name not in registry.by_name and name not in self.deleted:
                    raise ProblemError("not_found", f"there is no space {name!r}")
            if not any(name.startswith(prefix or "") for name in ask.names):
                raise ProblemError("not_found", f"no space begins with {prefix!r} among these names", known=True)
            names = [name for name in dict.fromkeys(ask.names) if name in registry.by_name]
        elif isinstance(moment, Together) and (uids := moment.listed()) is not None:
            names = [space.name for space in map(registry.look_up, uids) if space is not None and space.gone is None]
        elif prefix is not None:
            return await names_below(registry, prefix, may_be_none=bool(self.deleted))
        elif isinstance(moment, Together):
            return await names_below(registry, commonprefix([take.prefix for take in moment.takes]), may_be_none=True)  # noqa: RUF071
        elif isinstance(moment, Apart) and moment.info is not None:
            names = [part.space for part in moment.info.parts if part.space in registry.by_name]
            if moment.info.prefix is not UNSET:
                below = await names_below(registry, moment.info.prefix, may_be_none=True)
                names = [*dict.fromkeys([*names, *filter(moment.info.covers, below)])]
        else:
            raise ProblemError("bad_request", "name the spaces: a prefix, names, or the @label of a rollback")
        if isinstance(moment, Together) and ask.is_undo and (uids := moment.listed()) is not None:
            names = [name for name in names if registry.spaces.uids.get(name) in uids]
        return [name for name in names if name.startswith(prefix or "")]

    async def then(self, now: list[PinnedVersion]) -> list[Then]:
        """Finds the state that the moment means for each of these spaces."""
        moment = self._resolved
        if moment is None:
            return [await self._by_version(one) for one in now]
        found: list[Then] = await self._reads.sliced(lambda: _answering(self._by_snapshots(moment, now)))
        self._had_moment |= any(isinstance(one, PinnedVersion) or one is Spared.UNCHANGED for one in found)
        return found

    def _by_snapshots(self, moment: Resolved, now: list[PinnedVersion]) -> Generator[None, None, list[Then]]:
        registry, found = self._registry, list[Then]()
        for one in now:
            space = registry.by_uid.get(one.uid)
            target: Any = Spared.NOT_COVERED if space is None else moment.target(registry, space)
            if isinstance(target, SnapshotInfo):
                target = pin_snapshot(registry, one.space, str(target.id))
            found.append(target.detail if isinstance(target, Refusal) else target)
            yield None
        return found

    async def _by_version(self, now: PinnedVersion) -> Then:
        try:
            if self._at_time is None:
                return await self._reads.pin(now.space, self._ask.to, "linearizable")
            then = await self._at_time.find(now.space)
        except ProblemError as refused:
            if refused.answer.status not in (404, 410):  # a node in trouble knows nothing about the past
                raise
            return detail_of(refused)
        return then if then.uid == now.uid else Spared.MADE_LATER

    async def check_known(self) -> None:
        """Raises ProblemError if the moment is a label or an update that none of the spaces has had."""
        ask, registry, moment = self._ask, self._registry, self._resolved
        if self._had_moment or not isinstance(moment, Apart) or moment.info is not None or ask.to.isdigit():
            return
        prefix = commonprefix(self.names) if ask.args.prefix is None else ask.args.prefix  # noqa: RUF071
        if ask.to.startswith(UPDATE):
            is_known = registry.updates.named(moment.update, prefix) is not None
        else:
            is_known = registry.knows_label(ask.to, ask.args.prefix, ask.names)
        if not is_known:
            unwrap(await self._reads.sliced(lambda: _answering(never_had(self._registry, ask.to, prefix))))


class StatesAtTime:
    """States of spaces at a time. `or_before`: if a state is not stored, the last one before it will do; `earlier`
    counts these."""

    def __init__(self, reads: Reads, at_ms: int, *, or_before: bool) -> None:
        self._reads, self.at_ms, self._or_before = reads, at_ms, or_before
        self._earlier: set[str] = set()

    @property
    def earlier(self) -> int:
        return len(self._earlier)

    async def find(self, name: str) -> PinnedVersion:
        try:
            return await self._reads.pin_at_time(name, self.at_ms)
        except ProblemError as refused:
            lvc = before_lvc(refused)
            if lvc is None or not self._or_before:
                _refuse(refused)
        self._earlier.add(name)
        return await self._reads.pin(name, f"lvc:{lvc}", "linearizable")

    async def lvc(self, name: str) -> int:
        try:
            return await self._reads.lvc_at_time(name, self.at_ms)
        except ProblemError:
            return (await self.find(name)).lvc


def _refuse(refused: ProblemError) -> NoReturn:
    if before_lvc(refused) is None:
        raise refused
    raise ProblemError("outside_window", f"{detail_of(refused)}; or_before (--or-before) takes the earlier one")


def _answering(slices: Generator[None, None, T]) -> Iterator[T | None]:
    """Yields the result of a generator after its slices."""
    yield (yield from slices)


def detail_of(refused: ProblemError) -> str:
    body = refused.answer.body
    return str(body["detail"]) if is_problem(body) else ""


async def authors_of(reads: Reads, key: str, runs: list[Run]) -> Counter[Author]:
    """Counts these changes of a space by author."""
    found = Counter[Author]()
    for authors in await reads.authors([(key, after, upto) for after, upto in runs]):
        found.update({author: one.changes for author, one in authors.items()})
    return found


def is_by(named: str, author: Author) -> bool:
    """True if `named` is that token, or that program, with or without its version: `game 2.3` and `game/2.3` are both
    `game`. A program on a browser engine has its own name behind the engine's."""
    program = unquote(author[1] or "")  # see `lastgood.names.in_ascii`
    starts = (f"{unquote(named)} ", f"{unquote(named)}/")
    products = program.split() if program.startswith("Mozilla/") else []
    return named in author or any(f"{name} ".startswith(starts) for name in (program, *products))


def others_than(named: str | None, authors: Iterable[Author]) -> list[str] | UnsetType:
    """Lists the programs and tokens that `named` does not match, each as `is_by` takes it."""
    others = (author for author in authors if named is not None and not is_by(named, author))
    return sorted({name for author in others for name in author if name})[:OTHERS_MAX] or UNSET


async def names_below(registry: Registry, prefix: str, *, may_be_none: bool = False) -> list[str]:
    """Lists all spaces whose names begin with `prefix`, some in each tick of the loop: there may be millions. Raises
    ProblemError."""
    names = list(islice(registry.shown_from("", prefix), NAMES_A_TICK))
    while len(names) % NAMES_A_TICK == 0 and names:
        await asyncio.sleep(0)
        more = list(islice(registry.shown_from(f"{names[-1]}\0", prefix), NAMES_A_TICK))
        if not more:
            break
        names += more
    if not names and not may_be_none:
        raise ProblemError("not_found", f"no space begins with {prefix!r}", known=True)
    return names

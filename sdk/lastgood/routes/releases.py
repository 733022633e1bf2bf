"""Releases: a new version takes over a service step by step. If it is bad, route and spaces are rolled back together.

A release is one update. Each step is one entry of the log: the route gives the version its share, and the spaces in
that share get a snapshot and a new epoch. So at no moment may two versions write to one space.

The progress of a release is stored beside the route, and each step is conditional on that key. So after `pause` has
returned, no further step comes.
"""

from __future__ import annotations

import asyncio
import shlex
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from functools import partial
from typing import Final, Protocol, TypeVar

from msgspec import UNSET, Struct, UnsetType
from msgspec.structs import replace

from lastgood.answers import ClusterStatus, OneSided, RolledBack, Update
from lastgood.connection.calls import if_there
from lastgood.errors import BadRequest, Conflict, LastgoodError, NotFound, UpdateInProgress, UpdateRolledBack
from lastgood.keys import Keys
from lastgood.names import LABEL_CHARS_MAX, check_seconds, several
from lastgood.protocols import Client
from lastgood.requests import KeyStep, PostRollbacks
from lastgood.routes.checks import CHECK_S, LOOKS, Check, Health, url_check
from lastgood.routes.rules import USER, Cohort, Match, Router, Rules, space_of
from lastgood.routes.state import (
    Draft,
    ReleaseState,
    RouteState,
    check_share,
    check_version,
    decisive,
    service_prefix,
    without,
)
from lastgood.updates import Updater, Window, opening

WEIGHTS: Final = (1.0, 10.0, 50.0, 100.0)
GRACE_S: Final = 60.0  # without further steps, the cluster ends a release so long after a step's time
SPACES_MAX: Final = 1_024  # that an update can name
BUSY_S: Final = 30.0
AGAIN_S: Final = 0.2
LOOK_S_MAX: Final = 10.0
PAUSED_S: Final = 1.0  # between two looks at whether a paused release may continue
WIDE_LEVEL: Final = 3  # feature level of the cluster for updates over any number of spaces
FIRST: Final = "first"
HOLDER_S: Final = 1.0
T = TypeVar("T")
APPROVAL: Final = "waits for approval"


class _RouteReader(Protocol):
    """`Routes`, as far as they are read."""

    async def draft(self, service: str) -> Draft: ...
    async def get(self, service: str) -> RouteState: ...


class _FleetOfRoutes(Protocol):
    """A fleet, whose first cluster has the routes."""

    @property
    def first(self) -> _Releaser: ...


class _Releaser(Client, Updater, Protocol):
    """A client that runs a release."""

    @property
    def kv(self) -> Keys: ...
    @property
    def routes(self) -> _RouteReader: ...
    def cluster(self) -> Awaitable[ClusterStatus]: ...
    async def fleet(self) -> _FleetOfRoutes | None: ...


class ReleaseStep(Struct, frozen=True):
    """Progress of a release: its percentage, the spaces it serves and, in `paused`, any reason for waiting.

    `count` is the number of spaces. `spaces` lists them only if there are at most 1,024.

    >>> lastgood.ReleaseStep(10, ["room-7"], 12, count=1)
    ReleaseStep(percent=10, spaces=['room-7'], update=12, paused=None, count=1)
    """

    percent: float
    spaces: list[str]
    update: int
    paused: str | None = None
    count: int = 0


async def release(
    self: _Releaser,
    service: str,
    version: str,
    *,
    prefix: str | None = None,
    weights: Sequence[float] | float = WEIGHTS,
    every_s: float = 300.0,
    check: Check | str | None = None,
    url: str | None = None,
    holder_s: float = 1.0,
    tell: Callable[[ReleaseStep], object] | None = None,
    first: Mapping[str, Sequence[str] | str] | None = None,
    approve: bool = False,
    patience_s: float = 0.0,
) -> Update:
    """Releases a new version of a service step by step, together with the spaces whose name starts with `prefix`.

    Without a prefix, the spaces that moved with the route before move again. Each share in `weights` (percent) lasts
    for `every_s`, in which `check`, a function or a URL, is called repeatedly. If it raises or returns False, or
    if this process dies or has no connection for `holder_s`, route and spaces are rolled back at once. `url`: address
    of the version for gateways. `tell` is called with each step. Raises UpdateRolledBack.

    `first`: users who get the version in a step before, as {"user": ["ann"]} or by another attribute. `approve`: wait
    after each step until somebody calls `routes.resume`. `patience_s`: how long the check may fail.
    """
    shares, check = several(weights), url_check(check) if isinstance(check, str) else check
    check_version(version)
    check_seconds(every_s=every_s, holder_s=holder_s, patience_s=patience_s)
    for share in shares:
        check_share(share)
    if not shares or shares[-1] != 100 or any(a >= b for a, b in zip((0, *shares), shares, strict=False)):
        raise ValueError(f"weights must rise from above 0 to 100, got {', '.join(f'{one:g}' for one in shares)}")
    deadline_s = every_s + CHECK_S + GRACE_S

    store, fleet = self, await self.fleet()
    if fleet is not None and prefix is None and (await self.routes.get(service)).spaces is None:
        store = fleet.first  # it has the route, and the other clusters may be down

    prepare = partial(opening, store, None, None, version, deadline_s, holder_s, keys=service_prefix(service))
    window = Window(store, (), prepare, deadline_s)
    moving = _Moving(self, service, version, prefix, window, Health(check, patience_s), tell)
    async with moving.testers_aside():
        await window.open()
    try:
        await moving.health.begins()
        shares = ([0.0] if first else []) + shares
        for at, share in enumerate(shares):
            paused = APPROVAL if approve else None
            now = ReleaseState(version, window.known.id, share, tuple(shares[at + 1 :]), paused, before=moving.before)
            await moving.step(now, url, first)
            await moving.stay(every_s)
        await moving.promote()
    except BaseException as error:
        await window.finish(error)
        if isinstance(error, Exception) and window.known.state != "confirmed":
            raise UpdateRolledBack(window.told(window.known), update=window.known) from error
        raise
    await window.finish(None)
    return window.known


# ------------------------------------------------------------ changes outside of a release, and taking one back


class TakenBack(Struct, frozen=True):
    """Result of rolling back a release.

    `version` now serves all users. `spaces` counts the spaces that had changed and were rolled back, and `writes`
    counts their discarded changes, if known. `undo` is the label of the snapshots taken before the rollback.
    `one_sided` and `one_sided_complete` are as in `SpacesRolledBack`.

    >>> lastgood.TakenBack("game", "v1", spaces=3, writes=7, undo="@before-rollback-12")
    TakenBack(service='game', version='v1', spaces=3, writes=7, undo='@before-rollback-12', ...)
    """

    service: str
    version: str
    spaces: int = 0
    writes: int | None = None
    undo: str | None = None
    one_sided: list[OneSided] | UnsetType = UNSET
    one_sided_complete: bool | UnsetType = UNSET


@asynccontextmanager
async def _held(store: _Releaser, service: str) -> AsyncIterator[Window]:
    """Opens an update of the route alone: if this process dies, or the block raises, the route is rolled back."""
    label = f"route {service}"[:LABEL_CHARS_MAX]  # "update:LABEL" must only name releases

    prepare = partial(opening, store, None, None, label, GRACE_S, HOLDER_S, keys=service_prefix(service))
    window = Window(store, (), prepare, GRACE_S)
    await window.open()
    try:
        yield window
    except BaseException as error:
        await window.finish(error)
        raise
    await window.finish(None)


async def _when_free(ask: Callable[[], Awaitable[T]]) -> T:
    """Repeats a call for a while if some of its spaces are in another update."""
    loop = asyncio.get_running_loop()
    end = loop.time() + BUSY_S
    while True:
        try:
            return await ask()
        except UpdateInProgress:
            if loop.time() > end:
                raise
        await asyncio.sleep(AGAIN_S)


async def move(store: _Releaser, draft: Draft, steps: Sequence[KeyStep], reason: str) -> None:
    """Changes a route. If spaces move with it they get new epochs, so that two versions never write to one."""
    before, after = draft.state, draft.after(steps)
    moves = before.rules and after.rules and decisive(before.rules) != decisive(after.rules)
    if not moves or before.spaces is None or not await _is_wide(store):
        await store.kv.txn(steps, reason)
        return
    async with _held(store, draft.service) as window:
        await _when_free(lambda: window.extend((), steps, reason, before.spaces))


def _changes(back: RolledBack) -> int:
    return back.from_lvc - back.to_lvc if isinstance(back.undone, UnsetType) else back.undone


async def take_back(store: _Releaser, service: str, reason: str) -> TakenBack:
    """See `Routes.take_back`."""
    draft = await store.routes.draft(service)
    release = draft.state.release
    if release is not None and not release.ended:
        ended = await store.updates.abort(release.update, reason)
        rolled_back = [part.rollback for part in ended.spaces if part.rollback is not None]
        writes = None if ended.count else sum(_changes(one) for one in rolled_back)
        touched = sum(one.from_lvc > one.to_lvc for one in rolled_back)
        return TakenBack(service, (await store.routes.get(service)).version or "", ended.touched or touched, writes)
    spaces = draft.state.spaces
    if not draft.released:
        why = f"route {service!r} was changed since its last release, or had none: there is nothing to roll back"
        if spaces is not None:
            command = f"lastgood rollback --prefix {shlex.quote(spaces)} --keep-new --update VERSION"
            why += f". `{command}` undoes what was written since the release of a version"
        raise Conflict(why)
    *earlier, newest = draft.released
    update = await store.updates.get(newest)
    version, rules = draft.gone_back()
    kept = ReleaseState(version, earlier[-1], 100, ended=True, before=tuple(earlier[:-1])) if earlier else None
    steps = draft.steps(version, rules, release=kept)
    if not update.spaces and not update.count:
        await move(store, draft, steps, reason)
        return TakenBack(service, version)
    # One entry for both. Otherwise the old version's writes could be undone a moment later, or the new version's writes
    # could survive.
    asked = PostRollbacks(update=update.id, keep_new=True, reason=reason, fence=spaces, steps=steps)
    size = 1024 + sum(len(step.value) for step in steps)
    done = await _when_free(lambda: store.ask(asked, size=size))
    return TakenBack(service, version, done.changed, done.writes, done.undo, done.one_sided, done.one_sided_complete)


async def _is_wide(store: _Releaser) -> bool:
    """Tells whether all nodes support updates over any number of spaces, and cohorts that list users."""
    return (await store.cluster()).cluster_version >= WIDE_LEVEL


# ------------------------------------------------------------ step by step


@dataclass(eq=False)
class _Moving:
    """One release while it is under way."""

    _store: _Releaser
    _service: str
    _version: str
    _prefix: str | None
    _window: Window
    health: Health
    _tell: Callable[[ReleaseStep], object] | None
    _cohorts: tuple[Cohort, ...] | None = None  # of the route, if some users had the version before the release
    _rules: Rules | None = None  # as of the last step
    _now: ReleaseState | None = None  # as reported last
    _wide: bool = False
    before: tuple[int, ...] = ()  # see `ReleaseState`

    def _spaces(self) -> list[str]:
        return [part.space for part in self._window.known.spaces]

    @asynccontextmanager
    async def testers_aside(self) -> AsyncIterator[None]:
        """Takes the version away from its test users while the update is opened: a rollback restores the route as of
        then.

        The first step gives the version back to them.
        """
        draft = await self._draft()
        if draft.rules_of(self._version) is None:  # else going back would lead in a circle
            self.before = draft.released
        await self._find_prefix(draft.state.spaces)
        self._wide = self._prefix is not None and await _is_wide(self._store)
        self._check_cohorts(draft.state.rules)
        if not draft.testers(self._version):
            yield
            return
        before = draft.rules
        after = without(before, {self._version})
        await move(self._store, draft, draft.same(after), f"{self._version} goes into a release")
        self._cohorts = before.cohorts
        try:
            yield
        except BaseException:
            draft = await self._draft()
            if draft.state.rules == after:
                await move(self._store, draft, draft.same(before), f"no release of {self._version}")
            raise

    async def _find_prefix(self, before: str | None) -> None:
        """Decides which spaces move. By default those that moved `before`, or two versions would write to them.

        Raises NotFound if no space has the prefix: after a typing error the version would write to spaces that are not
        rolled back with it.
        """
        if self._prefix is None:
            self._prefix = before
        elif not (before or "").startswith(self._prefix):  # a known service may have no space just now
            async for _ in self._store.spaces(self._prefix):
                return
            known = f"; those of {self._service!r} begin with {before!r}" if before else ""
            raise NotFound(f"no space begins with {self._prefix!r}{known}")

    def _check_cohorts(self, rules: Rules | None) -> None:
        """Checks that each user gets the version that serves the user's space. Raises BadRequest, Conflict."""
        if self._prefix is None or rules is None or not rules.cohorts:
            return
        for cohort in rules.cohorts:
            if cohort.match.attr != USER:
                why = (
                    f"cohort {cohort.name!r} matches on {cohort.match.attr!r}, so the spaces of its users cannot be "
                    "determined"
                )
                raise BadRequest(f"{why}; list the users instead, as in {{'attr': '{USER}', 'in': ['ann']}}")
        if not self._wide:
            raise Conflict("cohorts cannot move spaces until all nodes run this release")

    async def step(self, now: ReleaseState, url: str | None, first: Mapping[str, Sequence[str] | str] | None) -> None:
        """Gives the version its next share."""

        def decide(draft: Draft) -> Rules:
            if self._rules is not None:
                return draft.weighted(now.percent)
            rules = draft.started(self._version, now.percent, url, released=True)
            cohorts = rules.cohorts if self._cohorts is None else self._cohorts
            for at, (attr, among) in enumerate((first or {}).items()):
                name = f"{FIRST}-{at + 1}" if at else FIRST
                one = Cohort(name, Match(attr, tuple(map(str, several(among)))), self._version)
                cohorts = (one, *(cohort for cohort in cohorts if cohort.name != name))
            return replace(rules, cohorts=cohorts)

        await self._go(decide, now, f"{now.percent:g} %")
        self._say(now)

    async def promote(self) -> None:
        done = ReleaseState(self._version, self._window.known.id, 100, ended=True, before=self.before)
        await self._go(Draft.promoted, done, f"everybody meets {self._version}")

    def _say(self, now: ReleaseState) -> None:
        self._now = now
        if self._tell is not None:
            names, count = self._spaces(), self._window.known.count
            self._tell(ReleaseStep(now.percent, names, now.update, now.paused, count or len(names)))

    async def _go(self, decide: Callable[[Draft], Rules], now: ReleaseState, reason: str) -> None:
        """Makes one step of the release. Waits while the release is paused, and a while for spaces in other updates."""
        loop = asyncio.get_running_loop()
        end = loop.time() + BUSY_S
        while True:
            draft = await self._draft()
            if self._rules is not None and draft.releasing.paused:
                await self.stay(0)
                end = loop.time() + BUSY_S
                continue
            rules = decide(draft)
            self._check_cohorts(rules)
            spaces, known = self._prefix, draft.state.spaces
            if spaces is not None and known is not None and known.startswith(spaces):
                spaces = known  # the service has named the longer prefix itself
            steps = draft.steps(self._version, rules, spaces=spaces, release=now)
            try:
                await self._extend(rules, spaces or "", now.percent, steps, reason)
                break
            except (UpdateInProgress, Conflict, NotFound):  # also when the route or the list of spaces has changed
                if loop.time() > end or await self._window.ends_within(AGAIN_S):
                    raise
        self._rules = rules

    async def _extend(self, rules: Rules, spaces: str, percent: float, steps: Sequence[KeyStep], reason: str) -> None:
        """Applies the steps on the route, and moves all spaces that the rules give to the version, in one entry of the
        log.

        A share of the spaces is chosen by the same hashes as the route's users. The spaces are named one by one where
        some users stay on another version, or a node has an older release.
        """
        if self._prefix is None:
            await self._window.extend((), steps, reason)
        elif self._wide and all(cohort.target == self._version for cohort in rules.cohorts):
            listed = {space_of(user, spaces) for cohort in rules.cohorts for user in cohort.match.among}
            testers = [name for name in sorted(listed) if await if_there(self._store.space_info(name))]
            await self._window.extend(testers, steps, reason, self._prefix, percent)
        else:
            await self._window.extend(await self._moved(Router(rules, spaces)), steps, reason)

    async def _draft(self) -> Draft:
        """Returns the route as it is now. Raises Conflict if somebody else has changed which users get which
        version."""
        draft = await self._store.routes.draft(self._service)
        if self._rules is not None and decisive(draft.state.rules) != decisive(self._rules):
            raise Conflict(f"another client changed route {self._service!r} during the release")
        return draft

    async def _moved(self, router: Router) -> list[str]:
        """Lists spaces that the rules give to the version and that it does not have yet, including new ones."""
        known, names = set(self._spaces()), [space.name async for space in self._store.spaces(self._prefix)]
        if len(names) > SPACES_MAX:
            raise BadRequest(f"{len(names)} spaces begin with {self._prefix!r}; the limit is {SPACES_MAX}")
        return [name for name in names if name not in known and router.choose(name).target == self._version]

    async def stay(self, seconds: float) -> None:
        """Waits for so many seconds, and longer while the check fails or the release is paused.

        Raises the check's exception, and Conflict as soon as the update has ended.
        """
        loop = asyncio.get_running_loop()
        end = loop.time() + seconds
        while True:
            well = await self.health.goes_on()
            left = end - loop.time()
            if left > 0:
                pause_s = min(left, seconds / LOOKS, LOOK_S_MAX)
            elif well and not await self._is_paused():
                return
            else:
                pause_s = PAUSED_S
                if self._window.ends_at - loop.time() < GRACE_S / 2:
                    with suppress(LastgoodError):  # a node that can't be asked now is asked again soon
                        await self._window.extend((), (), "")
            if await self._window.ends_within(pause_s if well else min(pause_s, self.health.pause_s)):
                raise Conflict("the update of the release has ended")

    async def _is_paused(self) -> bool:
        try:
            now = (await self._draft()).state.release
        except Conflict:
            raise
        except LastgoodError:
            if asyncio.get_running_loop().time() > self._window.ends_at:
                raise
            return True  # no answer: nothing is done without one
        if now is None or now.paused is None:
            return False
        if now != self._now:
            self._say(now)
        return True

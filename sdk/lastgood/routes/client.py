"""Routes of services: changes of them, and a local copy that says which version a user gets, even without a cluster."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Final, NoReturn

import msgspec
from msgspec.structs import replace

from lastgood.answers import Found, RouteChoice
from lastgood.errors import Conflict, Forbidden, LastgoodError, NotFound, UpdateInProgress
from lastgood.process.blocking import Blocking, Worker, attribute, blocking
from lastgood.process.forks import FORKED, own
from lastgood.requests import GetEvents, GetRoute, KeyStep
from lastgood.routes.releases import TakenBack, move, take_back
from lastgood.routes.rules import BadRules, Choice, Name, Router, Rules
from lastgood.routes.state import ROUTES, Draft, RouteState, check_share, check_version, service_prefix, states
from lastgood.space import Space, SyncSpace

if TYPE_CHECKING:
    from lastgood.store import Store

AGAIN_S: Final = 0.5  # between two attempts to read changes
ALL: Final = "everybody meets the new version"
TRIES: Final = 8  # for a change that conflicts with others
_NO_ATTRS: Final[Mapping[str, str]] = {}
log = logging.getLogger("lastgood.routes")


class Routes:
    """Manages the cluster's routes. Available as `Store.routes`.

    >>> first = await store.routes.start("mail", "v1")
    >>> (await store.routes.start("mail", "v2", percent=10)).rules.weights[0].target
    'v2'
    >>> (await store.routes.weight("mail", 50)).rules.weights[0].percent
    50.0
    >>> (await store.routes.promote("mail")).rules.default
    'v2'
    >>> (await store.routes.rollback("mail")).rules.default, (await store.routes.get("mail")).version
    ('v1', 'v1')
    >>> async def check():  # while v3 has its first share
    ...     paused = await store.routes.pause("mail", "Ann looks at it")
    ...     print((await store.routes.resume("mail")).release)
    >>> update = await store.release("mail", "v3", weights=[100], every_s=0, check=check)
    ReleaseState(version='v3', ..., percent=100.0, then=(), paused=None, ended=False, before=())
    >>> (await store.routes.take_back("mail")).version
    'v1'
    >>> await store.routes.delete("mail")
    >>> "mail" in [route.service for route in await store.routes.list()]
    False
    """

    def __init__(self, store: Store) -> None:
        self._store = store

    async def get(self, service: str) -> RouteState:
        """Returns a route as it is now. Its `version` is None if it was never started."""
        return (await self.draft(service)).state

    async def start(self, service: str, version: str, percent: float = 0, *, url: str | None = None) -> RouteState:
        """Gives a new version `percent` of the users. If the route is new, all users get it.

        A running version keeps its percentage, and a version that was replaced or rolled back restarts only if
        `percent` is above 0. Every instance of a service can therefore call this at startup. `url` is the version's
        address for gateways, if the route uses URLs. Raises Conflict while another version is being rolled out.
        """
        check_version(version)
        check_share(percent)

        def decide(draft: Draft) -> Sequence[KeyStep]:
            if draft.runs(version, percent):
                return draft.moved(version, url)
            if draft.state.rules is None:
                return draft.steps(version, Rules(default=version, targets=None if url is None else {version: url}))
            if not percent and draft.rules_of(version) is not None:
                return ()
            return draft.steps(version, draft.started(version, percent, url))

        return await self._change(service, decide, f"{version} starts" + f" with {percent:g} %" * bool(percent))

    async def weight(self, service: str, percent: float) -> RouteState:
        """Changes the percentage of users on the version being rolled out. Raises Conflict if there is none."""
        check_share(percent)
        return await self._change(service, lambda draft: draft.same(draft.weighted(percent)), f"{percent:g} %")

    async def promote(self, service: str) -> RouteState:
        """Routes all users to the version being rolled out. Raises Conflict if there is none."""
        return await self._change(service, lambda draft: draft.same(draft.promoted()), ALL)

    async def rollback(self, service: str) -> RouteState:
        """Restores the previous version and its rules. Raises Conflict if no previous version is known.

        A release in progress is aborted, and its spaces are rolled back with the route.
        """
        try:
            return await self._change(service, lambda draft: draft.steps(*draft.gone_back()), "rolled back")
        except UpdateInProgress as refused:
            release = await self._store.updates.get(refused.extra["update"])
            if release.keys is None or not service_prefix(service).startswith(release.keys):
                raise  # the update covers a space, not this route
            await self._store.updates.abort(release, "the route was rolled back")
        return await self.get(service)

    async def take_back(self, service: str, reason: str = "rolled back") -> TakenBack:
        """Rolls back the route and spaces of the latest release, whether it is in progress or finished.

        The rollback is atomic. Spaces created since the release are kept, and the replaced state is saved as snapshots.
        Calling this again rolls back the preceding release. Raises Conflict if the route has changed since the release.
        """
        return await take_back(self._store, service, reason)

    async def pause(self, service: str, reason: str = "paused") -> RouteState:
        """Pauses the release at its current percentage; checks continue. Raises Conflict if none is in progress."""
        return await self._note(service, reason, reason)

    async def resume(self, service: str) -> RouteState:
        """Resumes a release that is paused or awaiting approval. Raises Conflict if none is in progress."""
        return await self._note(service, None, "goes on")

    async def _note(self, service: str, paused: str | None, reason: str) -> RouteState:
        def decide(draft: Draft) -> Sequence[KeyStep]:
            release = draft.releasing
            return () if paused == release.paused else [draft.noted(replace(release, paused=paused))]

        return await self._change(service, decide, reason)

    async def list(self) -> list[RouteState]:
        """Lists the routes of all services, in order of their names."""
        return [*states(await self._store.kv.list(ROUTES))]

    async def delete(self, service: str) -> None:
        """Deletes a route. Raises NotFound, and UpdateInProgress during a release."""

        def decide(draft: Draft) -> Sequence[KeyStep]:
            if draft.state.version is None:
                raise NotFound(f"there is no route {service!r}")
            return [KeyStep("delete-tree", service_prefix(service))]

        await self._change(service, decide, "deleted")

    async def draft(self, service: str) -> Draft:
        """Reads a route's keys in preparation for a compare-and-swap update."""
        return _drafted(service, await self._store.kv.list(service_prefix(service)))

    async def _change(self, service: str, decide: Callable[[Draft], Sequence[KeyStep]], reason: str) -> RouteState:
        """Applies the steps that `decide` returns for the present route, if any. Tries again after a conflict."""
        for left in reversed(range(TRIES)):
            draft = await self.draft(service)
            steps = decide(draft)
            if not steps:
                return draft.state
            try:
                if draft.state.spaces is None:
                    await self._store.kv.txn(steps, reason)
                else:
                    await move(self._store, draft, steps, reason)
                break
            except Conflict:  # another client has changed the route
                if not left:
                    raise
        return await self.get(service)


def _drafted(service: str, found: Found) -> Draft:
    try:
        return Draft(service, found)
    except BadRules as error:
        raise Conflict(f"route {service!r} has rules that this release does not support: {error}") from error


class SyncRoutes(Blocking):
    """Blocking version of `lastgood.Routes`.

    >>> sync_store.routes.start("news", "v1").version
    'v1'
    """

    def __init__(self, worker: Worker, routes: Routes) -> None:
        self._worker, self._twin = worker, routes

    get = blocking(Routes.get)
    start = blocking(Routes.start)
    weight = blocking(Routes.weight)
    promote = blocking(Routes.promote)
    rollback = blocking(Routes.rollback)
    take_back = blocking(Routes.take_back)
    pause = blocking(Routes.pause)
    resume = blocking(Routes.resume)
    list = blocking(Routes.list)
    delete = blocking(Routes.delete)


class _Unheard(Router):
    """Replaces the rules in a forked child, where nothing keeps them up to date. Any use raises RuntimeError."""

    def __init__(self) -> None:
        pass

    def __getattribute__(self, name: str) -> NoReturn:
        raise RuntimeError(FORKED)


class _RolledBack(msgspec.Struct):
    """Event of a rollback of many spaces."""

    seq: int
    epoch: int
    prefix: str | None = None


_EVENTS: Final = msgspec.msgpack.Decoder(list[_RolledBack]).decode


class Route:
    """A service's route, with cached rules so that `choose` needs no network request. See `Store.route`.

    >>> started = await store.routes.start("chat", "v1")
    >>> route = await store.route("chat")
    >>> route.choose("ann").target, route.version, route.rules.default
    ('v1', 'v1', 'v1')
    >>> more, changed = await asyncio.gather(store.routes.start("chat", "v2", percent=100), route.changed())
    >>> route.choose("ann", {"group": "beta"})
    Choice(target='v2', rule='canary')
    >>> (await route.space(room.name, "v2")).name == room.name, await route.space(room.name, "v1")
    (True, None)
    """

    def __init__(self, store: Store, service: str, found: Found) -> None:
        """Raises NotFound if the route was never started, Conflict if this release does not know its rules."""
        self._store = store
        self.service = service
        self._changed: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        draft = _drafted(service, found)
        if draft.state.version is None or draft.state.rules is None:
            raise NotFound(f"there is no route {service!r}")
        self._take(draft.state, draft.state.version, draft.state.rules)
        own(self)
        self._following = asyncio.get_running_loop().create_task(self._follow())

    def _forked(self) -> None:
        """Disables the route in a forked child, which gets no changes: it would go on with rules that were rolled
        back."""
        self._router: Router = _Unheard()

    def _take(self, state: RouteState, version: str, rules: Rules) -> None:
        self.version = version
        self.spaces = state.spaces
        self.index = state.index
        self._router = Router(rules, state.spaces or "")

    @property
    def rules(self) -> Rules:
        """The rules in force."""
        return self._router.rules

    def choose(self, user: Name | None = None, attrs: Mapping[str, Name] = _NO_ATTRS) -> Choice:
        """Returns the version that serves this user and the name of the matching rule.

        If the service has a space for each user, a user gets the version that serves that space. `user` may also name a
        space.
        """
        return self._router.choose(user, attrs)

    def changed(self) -> Awaitable[None]:
        """Waits until the rules change after this call."""
        return asyncio.shield(self._changed)

    async def space(self, name: str, version: str) -> Space | None:
        """Opens a space if this version serves it. Returns None if another version does.

        When the space moves to another version, writes by this handle are refused with StaleEpoch. Then call this
        again. The program may keep its state, unless the space was written or rolled back since: then call `load()`.
        """
        # In this order: a release moves space and route in one step, so either the epoch or the answer shows it.
        space = await self._store.space(name)
        if space._saving.memory.is_newest and not await self._went_back(space):
            space._resynced = space.epoch
        space.still_served = partial(self._serves, name, version)
        return space if await space.still_served() else None

    async def _went_back(self, space: Space) -> bool:
        """Tells whether a rollback of many spaces covered this one since the program last loaded or saved it. If the
        rollback did not change this space, its version is the same, but the program's work since then still counts as
        undone."""
        known, after, limit = space.state_epoch, 0, 1000
        while known < space.epoch:
            asked = GetEvents(index=after, types="spaces.rolled_back", limit=limit)
            try:
                found = await space.store.stream.call("getEvents", asked, _EVENTS, changing=False)
            except Forbidden:  # a limited token can't tell, so the program loads the state again
                return True
            if any(known < one.epoch <= space.epoch and space.name.startswith(one.prefix or "") for one in found):
                return True
            if len(found) < limit:
                break
            after = found[-1].seq
        return False

    async def _serves(self, space: str, version: str) -> bool:
        found: RouteChoice = await self._store.ask(GetRoute(service=self.service, user=space))
        if found.target == version and (fleet := await self._store.fleet()) is not None:
            await fleet.steps.settle_route(fleet.home(space), service_prefix(self.service))
        return found.target == version

    async def _follow(self) -> None:
        """Copies changes of the route. If the new rules can't be used, the old ones stay in force in this process."""
        index = self.index
        while True:
            try:
                found = await self._store.kv.list(service_prefix(self.service), index=index)
                index = found.index
                state = Draft(self.service, found).state
            except LastgoodError:
                await asyncio.sleep(AGAIN_S)
                continue
            except BadRules as error:
                log.warning("route %s keeps its rules, the new ones can't be read: %s", self.service, error)
                continue
            if state.version is None or state.rules is None:
                log.warning("route %s keeps its rules, there are none for version %s", self.service, state.version)
            elif state.index != self.index:
                self._take(state, state.version, state.rules)
                self._changed.set_result(None)
                self._changed = asyncio.get_running_loop().create_future()

    def close(self) -> None:
        """Stops following changes. `Store.close` calls it."""
        self._following.cancel()
        self._changed.cancel()


class SyncRoute(Blocking):
    """Blocking version of `lastgood.Route`. `choose` makes no network request and is thread-safe.

    >>> started = sync_store.routes.start("maps", "v1")
    >>> route = sync_store.route("maps")
    >>> route.choose("ann").target, route.version, route.rules.default, route.space(sync_room.name, "v1").name[:7]
    ('v1', 'v1', 'v1', 'example')
    """

    _twin: Route
    version: str = attribute("version", "The version whose rules are in force.")
    rules: Rules = attribute("rules", "Those in force.")

    def __init__(self, worker: Worker, route: Route) -> None:
        self._worker, self._twin = worker, route

    def choose(self, user: Name | None = None, attrs: Mapping[str, Name] = _NO_ATTRS) -> Choice:
        """See `Route.choose`."""
        return self._twin.choose(user, attrs)

    def space(self, name: str, version: str) -> SyncSpace | None:
        """See `Route.space`."""
        space = self._worker.run(lambda: self._twin.space(name, version))
        return None if space is None else SyncSpace(self._worker, space)

    changed = blocking(Route.changed)

"""Answers `GetChanges`: which spaces below a prefix changed between two times, how often, by whom, and what differs."""

from __future__ import annotations

import asyncio
from typing import Final, NamedTuple

import msgspec

from lastgood import requests
from lastgood.answers import ChangedBy, ChangedSpace, Changes, StateDiff
from lastgood_server.cluster.answer import Answer, ProblemError, Reply
from lastgood_server.cluster.sandbox.tasks import Differ
from lastgood_server.cluster.service import conditions
from lastgood_server.cluster.service.host import NodeParts
from lastgood_server.cluster.service.reads import Reads, before_lvc
from lastgood_server.cluster.service.rollback.searches import Searches, each
from lastgood_server.cluster.service.rollback.select import names_below
from lastgood_server.cluster.service.timeline import with_time
from lastgood_server.node.reads.changed_since import A_SLICE, has_gone
from lastgood_server.node.reads.pinned import PinnedVersion
from lastgood_server.node.reads.queries import natural
from lastgood_server.node.rollback.catch_up import brief
from lastgood_server.node.state.packed import Brief
from lastgood_server.node.state.space import SpaceState
from lastgood_server.node.state.space_cache import Deleted
from lastgood_server.node.tables.bulk import is_away
from lastgood_server.node.tables.log_clock import EVER, Then

CHANGED_MAX: Final = 1_000  # spaces in an answer
AUTHORED_MAX: Final = 10_000  # spaces whose authors are looked up
COMPARED_BYTES_MAX: Final = 4 << 20  # of one state; larger ones are not compared
BATCH_BYTES: Final = 1 << 20  # of the states that are compared in one task, unless one space has more
DIFFS_BYTES_MAX: Final = 8 << 20  # of all differences in an answer
NOT_COMPARED: Final = StateDiff([], False)
LEFT_OUT: Final = StateDiff([], True)


class _Changed(NamedTuple):
    """Space that has changed, with its LVC at both times. `key` finds it even if it is deleted now."""

    name: str
    key: str
    before: int
    after: int
    deleted: bool = False
    restored: bool = False

    @property
    def changes(self) -> int:
        return self.after - self.before

    def answer(self, count: int, diff: StateDiff) -> ChangedSpace:
        return ChangedSpace(self.name, count, diff.changes, diff.more, self.deleted, self.restored)


class _Author(msgspec.Struct):
    """Changes by one author."""

    space: _Changed  # the space with most of these changes
    newest: int  # LVC of the last one there
    most: int = 0  # number of changes in that space
    count: int = 0  # in all spaces
    spaces: int = 0


def _deleted_ms(space: Brief | SpaceState, then: Then) -> int | None:
    """Returns when the space had been deleted, None if it was not deleted at that time."""
    if space.gone is not None and has_gone(space, then.has, then.at_ms):
        return space.gone.at_ms
    return next((absence[2] for absence in space.away if is_away((absence,), then.has)), None)


class ChangeReads:
    """Loop thread only."""

    def __init__(self, host: NodeParts, reads: Reads, searches: Searches) -> None:
        self._host, self._reads, self._searches = host, reads, searches

    async def get_changes(self, args: requests.GetChanges, reply: Reply) -> None:
        """Compares the version of each space at `since` with that at `until` (now, if not given)."""
        since_ms, until_ms = [
            self._time(None if at is None else await with_time(self._host, at)) for at in (args.since, args.until)
        ]
        if since_ms is None:
            raise ProblemError("bad_request", "since is a time")
        if until_ms is not None and until_ms < since_ms:
            raise ProblemError("bad_request", f"until ({args.until}) is before since ({args.since})")
        if args.consistency != "stale":
            await self._reads.caught_up()
        registry = self._host.machine.registry
        since = registry.clock.when(since_ms)
        until = Then(EVER) if until_ms is None else registry.clock.when(until_ms)
        names = await self._keys_below(args.prefix, since)
        changed: list[_Changed] = []

        async def compare(key: str) -> None:
            now = brief(registry, registry.spaces.uid_of(key) or 0)
            if now is None or not until.has(now.uid, now.created_ms):
                return
            was_gone, is_gone = _deleted_ms(now, since), _deleted_ms(now, until)
            if was_gone is not None and was_gone == is_gone:
                return
            after = await self._lvc_at(key, now, until)
            before = await self._lvc_at(key, now, since) if after else 0
            deleted, restored = is_gone is not None, is_gone is None and was_gone is not None
            if after > before or deleted or restored:
                changed.append(_Changed(now.name, key, before, after, deleted, restored))

        await each(names, compare)
        changed.sort(key=lambda one: (-one.deleted, -one.changes, natural(one.name), one.name))
        shown = changed[: args.limit]
        authors = await self._authors(changed[:AUTHORED_MAX])
        examples = [one.space._replace(before=one.newest - 1, after=one.newest) for one in authors.values()]
        diffs = await self._diffs(shown + examples)
        by = [
            ChangedBy(*author, one.count, one.spaces, one.space.answer(one.most, diff))
            for (author, one), diff in zip(authors.items(), diffs[len(shown) :], strict=True)
        ]
        by.sort(key=lambda one: -one.count)
        shown_diffs = diffs[: len(shown)] + [NOT_COMPARED] * (CHANGED_MAX - len(shown))
        rows = [one.answer(one.changes, diff) for one, diff in zip(changed, shown_diffs, strict=False)]
        count, deleted = sum(one.changes for one in changed), sum(one.deleted for one in changed)
        reply(Answer(200, Changes(count, len(changed), len(names), rows, by, deleted)))

    async def _keys_below(self, prefix: str, since: Then) -> list[str]:
        """Lists the spaces below a prefix, also those that were deleted since. Raises ProblemError if there is none."""
        registry = self._host.machine.registry
        keys: list[str] = []
        for number, (_, uid, name) in enumerate(registry.gone[::-1], 1):
            if name.startswith(prefix) and (space := registry.look_up(uid)) is not None and space.gone is not None:
                if has_gone(space, since.has, since.at_ms):
                    break
                keys.append(Deleted(name, uid))
            if number % A_SLICE == 0:
                await asyncio.sleep(0)
        if keys and next(registry.shown_from("", prefix), None) is None:
            return keys
        return keys + await names_below(registry, prefix)

    async def _authors(self, changed: list[_Changed]) -> dict[tuple[str | None, str | None], _Author]:
        """Counts changes by author (token and program)."""
        authors: dict[tuple[str | None, str | None], _Author] = {}

        async def count_authors(one: _Changed) -> None:
            for author, (count, newest) in (await self._reads.authors(one.key, one.before, one.after)).items():
                known = authors.setdefault(author, _Author(one, newest))
                known.count, known.spaces = known.count + count, known.spaces + 1
                if (-count, one.name) < (-known.most, known.space.name):
                    known.space, known.newest, known.most = one, newest, count

        await each(changed, count_authors)
        return authors

    def _time(self, text: str | None) -> int | None:
        """Parses a time into ms. Raises ProblemError unless it is a time in the past."""
        if text is None:
            return None
        moment = conditions.moment_of(text)
        if moment.at_ms is None:
            raise ProblemError("bad_request", f"{text!r} is no time (RFC 3339)")
        return conditions.check_past(moment.at_ms, self._host.feed.wall_ms())

    async def _lvc_at(self, key: str, space: Brief | SpaceState, then: Then) -> int:
        """Version of a space at a time: 0 if it was made later, its last one if it was deleted. If that moment is not
        stored, the nearest state before it counts."""
        if then.at_ms == EVER or has_gone(space, then.has, then.at_ms):
            return space.lvc
        deleted_ms = _deleted_ms(space, then)
        at_ms = then.at_ms if deleted_ms is None else deleted_ms - 1
        try:
            if self._reads.key_at(key, conditions.Moment(at_ms=at_ms)) != key:  # another space had the name then
                return 0
            return await self._reads.lvc_at_time(key, at_ms)
        except ProblemError as refused:
            if refused.answer.status == 404:
                return 0
            lvc = before_lvc(refused)
            if lvc is None:
                raise
            return lvc

    async def _diffs(self, changed: list[_Changed]) -> list[StateDiff]:
        """Compares both versions of each space, a few at a time. Fields beyond DIFFS_BYTES_MAX are left out."""
        diffs: list[StateDiff] = []
        batch: list[list[PinnedVersion]] = []
        nbytes, room = 0, DIFFS_BYTES_MAX
        for number, one in enumerate(changed, 1):
            batch.append(await self._versions(one))
            nbytes += sum(pinned.size for pinned in batch[-1])
            if nbytes >= BATCH_BYTES or number == len(changed):
                for raw in await self._compare(batch, nbytes):
                    fits = len(raw) <= room
                    room -= len(raw) if fits else 0
                    diffs.append(msgspec.json.decode(raw, type=StateDiff) if fits else LEFT_OUT)
                batch, nbytes = [], 0
        return diffs

    async def _compare(self, batch: list[list[PinnedVersion]], nbytes: int) -> list[msgspec.Raw]:
        content = self._reads.content
        async with self._searches.process(is_read=True) as process, process.memory.hold(nbytes):
            pairs = [(await content(both[0]), await content(both[1])) if both else (b"", b"") for both in batch]
            return msgspec.json.decode(await process.do(Differ(pairs)), type=list[msgspec.Raw])

    async def _versions(self, one: _Changed) -> list[PinnedVersion]:
        """Pins both versions of a space. Pins none if one is no longer stored or too large to compare, because
        otherwise every field would seem added or removed."""
        try:
            both = [
                await self._reads.pin_or_before(one.key, f"lvc:{lvc}", "linearizable")
                for lvc in (one.before, one.after)
            ]
        except ProblemError:
            return []
        return both if max(pinned.size for pinned in both) <= COMPARED_BYTES_MAX else []

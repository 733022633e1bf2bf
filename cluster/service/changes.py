"""Answers `GetChanges`: which spaces below a prefix changed between two times, how often, by whom, and what differs."""

from __future__ import annotations

from typing import Final, NamedTuple

import msgspec

from lastgood import requests
from lastgood.answers import ChangedBy, ChangedSpace, Changes, StateDiff
from lastgood_server.cluster import mending
from lastgood_server.cluster.api.answer import Answer, ProblemError, Reply
from lastgood_server.cluster.service import conditions
from lastgood_server.cluster.service.host import NodeParts
from lastgood_server.cluster.service.reads import Reads, before_lvc
from lastgood_server.cluster.service.recalls import each
from lastgood_server.cluster.service.selective import Selective, names_below
from lastgood_server.cluster.service.timeline import with_time
from lastgood_server.node.follow import brief
from lastgood_server.node.reads import natural

CHANGED_MAX: Final = 1_000  # spaces in an answer
AUTHORED_MAX: Final = 10_000  # spaces whose authors are looked up
COMPARED_BYTES_MAX: Final = 4 << 20  # of one state; larger ones are not compared
NOT_COMPARED: Final = StateDiff([], False)


class _Changed(NamedTuple):
    """Space that has changed, with its LVC at both times."""

    name: str
    before: int
    after: int

    @property
    def changes(self) -> int:
        return self.after - self.before


class _Author(msgspec.Struct):
    """Changes by one author."""

    space: str  # the space with most of these changes
    newest: int  # LVC of the last one there
    most: int = 0  # number of them there
    count: int = 0  # in all spaces
    spaces: int = 0


class ChangeReads:
    """`selective` runs the sandboxed process that decodes states."""

    def __init__(self, host: NodeParts, reads: Reads, selective: Selective) -> None:
        self._host, self._reads, self._selective = host, reads, selective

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
        names = await names_below(registry, args.prefix)
        changed: list[_Changed] = []

        async def compare(name: str) -> None:
            now = brief(registry, registry.spaces.uids.get(name, 0))
            if now is None:
                return
            after = now.lvc if until_ms is None else await self._lvc_at(name, until_ms)
            before = await self._lvc_at(name, since_ms) if after else 0
            if after > before:
                changed.append(_Changed(name, before, after))

        await each(names, compare)
        changed.sort(key=lambda one: (-one.changes, natural(one.name), one.name))
        shown = changed[: args.limit]
        authors = await self._authors(changed[:AUTHORED_MAX])
        examples = [_Changed(one.space, one.newest - 1, one.newest) for one in authors.values()]
        pairs = [await self._contents(one) for one in shown + examples]
        raw = await self._selective.do(mending.Differ(pairs))
        diffs = msgspec.json.decode(raw, type=list[StateDiff])
        by = [
            ChangedBy(*author, one.count, one.spaces, ChangedSpace(one.space, one.most, diff.changes, diff.more))
            for (author, one), diff in zip(authors.items(), diffs[len(shown) :], strict=True)
        ]
        by.sort(key=lambda one: -one.count)
        shown_diffs = diffs[: len(shown)] + [NOT_COMPARED] * (CHANGED_MAX - len(shown))
        rows = [
            ChangedSpace(one.name, one.changes, diff.changes, diff.more)
            for one, diff in zip(changed, shown_diffs, strict=False)
        ]
        reply(Answer(200, Changes(sum(one.changes for one in changed), len(changed), len(names), rows, by)))

    async def _authors(self, changed: list[_Changed]) -> dict[tuple[str | None, str | None], _Author]:
        """Counts changes by author (token and program)."""
        authors: dict[tuple[str | None, str | None], _Author] = {}

        async def count_authors(one: _Changed) -> None:
            name, before, after = one
            for author, (count, newest) in (await self._reads.authors(name, before, after)).items():
                known = authors.setdefault(author, _Author(name, newest))
                known.count, known.spaces = known.count + count, known.spaces + 1
                if (-count, name) < (-known.most, known.space):
                    known.space, known.newest, known.most = name, newest, count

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

    async def _lvc_at(self, name: str, at_ms: int) -> int:
        """Version of a space at a time; 0 if it did not exist. If that moment is not stored, the nearest state before
        it counts."""
        try:
            if self._reads.key_at(name, conditions.Moment(at_ms=at_ms)) != name:  # another space had the name then
                return 0
            return await self._reads.lvc_at_time(name, at_ms)
        except ProblemError as refused:
            if refused.answer.status == 404:
                return 0
            lvc = before_lvc(refused)
            if lvc is None:
                raise
            return lvc

    async def _contents(self, one: _Changed) -> tuple[bytes, bytes]:
        """Contents of a space at both versions. Both are empty if one is no longer stored, or too large to compare:
        else all would seem new or gone."""
        try:
            before, after = [
                await self._reads.pin_or_before(one.name, f"lvc:{lvc}", "linearizable")
                for lvc in (one.before, one.after)
            ]
        except ProblemError:
            return b"", b""
        if max(before.size, after.size) > COMPARED_BYTES_MAX:
            return b"", b""
        return await self._selective.content(before), await self._selective.content(after)

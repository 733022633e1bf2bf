"""Makes the answer to a rollback, or to its dry run: what goes back, what stays, and what it costs.

The costs are looked up after the switch, so they delay only the answer.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from itertools import chain, islice
from typing import Final, NamedTuple

import msgspec
from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from lastgood.answers import DryRun, FieldChange, Overwritten, RolledBack, SpaceMended, SpacesRolledBack
from lastgood_server.cluster.answer import ProblemError, rfc3339
from lastgood_server.cluster.sandbox.tasks import Count, Counted, Counting
from lastgood_server.cluster.service.barrier import JOB_POLL_S
from lastgood_server.cluster.service.conditions import unwrap
from lastgood_server.cluster.service.host import NodeParts
from lastgood_server.cluster.service.reads import Author, Reads
from lastgood_server.cluster.service.rollback.past import Past
from lastgood_server.cluster.service.rollback.plan import LOOKED_BYTES, MENDED, Plan, Row
from lastgood_server.cluster.service.rollback.searches import each
from lastgood_server.cluster.service.rollback.select import UNKNOWN_AUTHOR, authors_of, others_than
from lastgood_server.cluster.service.writes import Writes
from lastgood_server.node.log.commands import RollbackSpacesOp
from lastgood_server.node.pages.damage import LocalCorruption
from lastgood_server.node.rollback import many_spaces
from lastgood_server.node.rollback.catch_up import brief, find
from lastgood_server.node.rollback.count import Run, count, part_of, runs_between
from lastgood_server.node.state.registry import Registry
from lastgood_server.node.state.space_cache import Deleted
from lastgood_server.node.tables.bulk import BulkWayBack
from lastgood_server.wal.checks import Corrupt

TOLD_MAX: Final = 10_000  # spaces in an answer
TOLD_A_TICK: Final = 256
# The authors of so many spaces and changes are looked up, which takes up to a third of a second.
AUTHORED_SPACES_MAX: Final = 512
AUTHORED_CHANGES_MAX: Final = 16_384
# The answer to a rollback of one space waits for no other read, and for these about a millisecond.
AT_ONCE_CHANGES_MAX: Final = 64
AT_ONCE_BYTES_MAX: Final = 1 << 20
COUNT_S_MAX: Final = 3.0  # to find out which changes have touched a part


class Undone(NamedTuple):
    """Changes of one space that a rollback overwrites. `key` finds the space, also a deleted one."""

    key: str
    runs: list[Run]


class Reports:
    """Loop thread only."""

    def __init__(self, host: NodeParts, reads: Reads, writes: Writes) -> None:
        self._host, self._reads, self._writes = host, reads, writes

    # ------------------------------------------------------------ one space

    async def of_one_dry_run(self, name: str, now: int, body: DryRun) -> DryRun:
        """Adds the costs. `now`: the version that was compared."""
        space = find(self._host.machine.registry, name)
        runs = [] if space is None else runs_between(space, now, body.to_lvc or 0) or []
        authors = await self._authors([Undone(name, runs)])
        return replace(body, undone=count(runs), authors=_listed(authors, count(runs)))

    async def of_one(self, name: str, body: RolledBack, *, is_foreign: bool) -> RolledBack:
        """Adds the costs to the answer of apply. `is_foreign`: the state is that of another space, which had the name
        then, so all changes are overwritten."""
        while self._host.machine.busy:
            await asyncio.sleep(JOB_POLL_S)
        registry, authors = self._host.machine.registry, Counter[Author]()
        space, undone = registry.by_name.get(name), body.undone
        if space is None or undone is UNSET:
            return body
        runs = runs_between(space, body.from_lvc, 0 if is_foreign else body.to_lvc) or []
        undone = count(runs) if is_foreign else undone
        lvcs = islice((lvc for after, upto in runs for lvc in range(upto, after, -1)), min(undone, AT_ONCE_CHANGES_MAX))
        with suppress(Corrupt, LocalCorruption, OSError):  # the rollback has happened, and must be answered as such
            numbers = registry.book.authors(space.window, lvcs, AT_ONCE_BYTES_MAX)
            authors.update(self._reads.author(number)[:2] for number in numbers)
        if authors.total() < undone and runs and runs[-1][0] < space.window.from_lvc:  # the archive has these
            authors = await self._authors([Undone(name, runs)]) or authors
        return replace(body, undone=undone, authors=_listed(authors, undone))

    # ------------------------------------------------------------ everything below a prefix

    async def of_dry_run(self, switch: RollbackSpacesOp, targets: dict[int, int]) -> SpacesRolledBack:
        """Answers what apply would do. `targets`: for a time, see `Prepared`. Raises ProblemError."""
        machine = self._host.machine
        plan: many_spaces.Plan = unwrap(await self._reads.sliced(partial(machine.plan_slices, switch)))
        restored, counted = set(plan.restored), (plan.changed, plan.writes)
        some = targets or dict(islice(sorted(plan.targets.items()), AUTHORED_SPACES_MAX))
        undone: list[Undone] = await self._reads.sliced(lambda: _to_undo(machine.registry, some, restored))
        if targets:
            counted = len(undone), sum(count(one.runs) for one in undone)
        by_uid, bulk = machine.registry.by_uid, machine.registry.bulk
        deleted = [by_uid[uid].name for uid in plan.made[: many_spaces.NAMED_MAX] if uid in by_uid] or UNSET
        prefixes = bulk.prefixes(switch.to[1:]) if switch.prefix is None and switch.to.startswith("@") else UNSET
        body = SpacesRolledBack(
            switch.prefix, *counted, len(plan.made), len(restored), dry_run=True, to=switch.to, deleted=deleted,
            prefixes=prefixes,
        )  # fmt: skip
        return _with_authors(body, await self._authors(undone))

    async def of_switch(self, body: SpacesRolledBack) -> SpacesRolledBack:
        """Adds the costs to the answer of apply."""
        try:
            undone = await self._reads.sliced(lambda: _undone_by(self._host.machine.registry, body.undo or ""))
        except ProblemError:  # the rollback has happened, and must be answered as such
            undone = []
        return _with_authors(body, await self._authors(undone))

    async def _authors(self, undone: list[Undone]) -> Counter[Author]:
        """Counts these changes by author, within the bounds."""
        found, left = Counter[Author](), AUTHORED_CHANGES_MAX
        for key, runs in undone[:AUTHORED_SPACES_MAX]:
            if count(runs) <= left:
                left -= count(runs)
                try:
                    found += await authors_of(self._reads, key, runs)
                except ProblemError:
                    break
        return found

    # ------------------------------------------------------------ chosen spaces or parts

    async def of_plan(self, plan: Plan, done: SpacesRolledBack | None) -> SpacesRolledBack:
        """`done`: the answer of apply; None for a dry run, or if no space had to change."""
        ask, rows = plan.ask, sorted(plan.rows.values(), key=lambda row: row.now.space)
        body = done or SpacesRolledBack(ask.args.prefix, len(rows), 0, 0, 0, dry_run=ask.args.dry_run)
        spaces: list[SpaceMended] = []
        for number, row in enumerate(rows[:TOLD_MAX], 1):
            changes = msgspec.json.decode(row.made.changes, type=list[FieldChange])
            spaces.append(SpaceMended(row.now.space, row.replacement.lvc, rfc3339(row.at_ms), changes, row.made.more))
            if number % TOLD_A_TICK == 0:
                await asyncio.sleep(0)
        without = [f"{name}: {why}" if why else name for name, why in sorted(plan.stays.items())]
        if len(without) > TOLD_MAX:
            without[TOLD_MAX:] = [f"…: and {len(without) - TOLD_MAX:,} more spaces"]
        writers = self._writes.writers_of([row.now.space for row in rows]) if body.dry_run else body.writers
        body = replace(body, to=ask.to, writers=writers, seen=plan.seen, spaces=spaces, without=without)
        body = replace(body, other_authors=others_than(ask.by, plan.authors), unknown_paths=plan.unknown_paths or UNSET)
        if ask.args.or_before:
            body = replace(body, earlier=plan.selection.earlier)
        if ask.only is None:
            authors = await self._authors([Undone(row.now.space, row.undone) for row in rows])
            return _with_authors(replace(body, writes=sum(count(row.undone) for row in rows)), authors)
        costs = _PartCosts(self._host, self._reads, plan, ask.only)
        await costs.find(rows)
        body = replace(body, only=ask.only, writes=costs.writes, at_most=costs.at_most or UNSET)
        return _with_authors(body, costs.authors)


class _PartCosts:
    """Counts the changes that touched a value which goes back. Those that can't be looked at in time all count."""

    def __init__(self, host: NodeParts, reads: Reads, plan: Plan, only: str) -> None:
        self._host, self._reads, self._plan, self._only = host, reads, plan, only
        self._until_s = asyncio.get_running_loop().time() + COUNT_S_MAX
        self._left: dict[int, list[Run]] = {}  # by uid: changes that are yet to be looked at
        self._touched = 0
        self._is_coarse = False  # the archive has several changes as one
        self.authors = Counter[Author]()

    @property
    def writes(self) -> int:
        return self._touched + sum(map(count, self._left.values()))

    @property
    def at_most(self) -> bool:
        """True if `writes` may be too high. The only change of a space must have touched what goes back."""
        rows = self._plan.rows
        return self._is_coarse or any(runs and count(rows[uid].undone) > 1 for uid, runs in self._left.items())

    async def find(self, rows: list[Row]) -> None:
        self._left = {row.now.uid: row.undone for row in rows}
        batches, nbytes = [list[Row]()], 0
        for row in rows:
            if len(batches[-1]) == MENDED or nbytes > LOOKED_BYTES:
                batches.append([])
                nbytes = 0
            batches[-1].append(row)
            nbytes += row.now.size
        await each(batches, self._count_with_memory)

    def _has_time(self) -> bool:
        return asyncio.get_running_loop().time() < self._until_s

    async def _count_with_memory(self, rows: list[Row]) -> None:
        async with self._plan.process.memory.hold(sum(row.now.size for row in rows)):
            await self._count(rows)

    async def _count(self, rows: list[Row]) -> None:
        if not self._has_time():
            return
        try:
            pasts = [Past(row.now, await self._reads.content(row.now)) for row in rows]
            few = await self._reads.sliced(partial(self._host.machine.few_back_slices, [row.now for row in rows]))
            for past, steps in zip(pasts, few, strict=True):
                past.note_rollbacks(self._host.machine.registry, part_of(self._only))
                past.add(steps)
            todo = [(past, Counted([], 0, [])) for past in pasts]
            while self._has_time() and (todo := [one for one in todo if await self._has_more(one[0])]):
                spaces = [Counting(past.job(), self._row(past).replacement, last.settled) for past, last in todo]
                raw = await self._plan.process.do(Count(spaces, self._only, self._plan.ask.moment is None))
                todo = [*zip((past for past, _ in todo), msgspec.msgpack.decode(raw, type=list[Counted]), strict=True)]
                for past, counted in todo:
                    self._note(past, counted)
        except ProblemError:
            return

    def _row(self, past: Past) -> Row:
        return self._plan.rows[past.pinned.uid]

    async def _has_more(self, past: Past) -> bool:
        """Reads the next steps, if changes are left and kept."""
        left = self._left[past.pinned.uid]
        if not left:
            return False
        if not past.has_new_steps and not await past.read_more(self._reads):
            return False
        past.steps = past.steps[: 1 + sum(step.lvc > left[-1][0] for step in past.steps)]
        return True

    def _note(self, past: Past, counted: Counted) -> None:
        left = self._left[past.pinned.uid]
        for step in map(past.steps.__getitem__, counted.steps):
            within = ((max(after, step.lvc), min(upto, step.newer_lvc)) for after, upto in left)
            changes = count([(after, upto) for after, upto in within if after < upto])
            self._touched, self._is_coarse = self._touched + changes, self._is_coarse or changes > 1
            self.authors[self._reads.author(step.author)[:2]] += changes
        reached = past.steps[counted.examined - 1].lvc
        self._left[past.pinned.uid] = [(after, min(upto, reached)) for after, upto in left if after < reached]
        past.examined(counted.examined)


def _with_authors(body: SpacesRolledBack, authors: Counter[Author]) -> SpacesRolledBack:
    return replace(body, authors=_listed(authors, body.writes))


def _listed(authors: Counter[Author], total: int) -> list[Overwritten] | UnsetType:
    """Lists who made `total` changes. Those that `authors` lacks count as unknown."""
    authors = authors + Counter({UNKNOWN_AUTHOR: total - authors.total()})
    order = sorted(authors.items(), key=lambda one: (-one[1], str(one[0])))
    return [Overwritten(*author, changes) for author, changes in order] or UNSET


def _to_undo(registry: Registry, targets: dict[int, int], restored: set[int]) -> Iterator[list[Undone] | None]:
    """Finds the changes of these spaces since their versions, without spaces that stay as they are."""
    found = []
    for uid, lvc in sorted(targets.items()):
        space = brief(registry, uid)
        if space is not None and (space.gone is None or uid in restored):
            key = space.name if space.gone is None else Deleted(space.name, uid)
            runs = runs_between(space, space.lvc, lvc)
            found += [] if runs is None else [Undone(key, runs)]
        yield None
    yield found


def _undone_by(registry: Registry, undo: str) -> Iterator[list[Undone] | None]:
    """Finds the changes that the rollback with this undo label has overwritten in its first spaces."""
    found: list[Undone] = []
    takes = [take for take in registry.bulk.labelled(undo[1:], None) if isinstance(take, BulkWayBack)]
    lists = (uids[:AUTHORED_SPACES_MAX] for take in takes for uids in (take.changed, take.returned))
    for uid in sorted({*chain.from_iterable(lists)}):
        space = brief(registry, uid) if len(found) < AUTHORED_SPACES_MAX else None
        if space is not None:
            left = [one.facts for one in space.snapshots.values() if one.facts.index == takes[0].index]
            runs = (runs_between(space, one.lvc, one.led_to) for one in left if one.led_to is not UNSET)
            found += [Undone(space.name, one) for one in runs if one is not None]
        yield None
    yield found

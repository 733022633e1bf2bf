"""Withdraws the spaces from a plan whose rollback would undo only their side of a *trade*, which is an atomic save.

A withdrawn space keeps all its trades, so the spaces on their other sides are withdrawn in turn. The parts of a trade
form a ring (one_sided.py), which this follows until no further trade is split.

In a rollback in groups, the other side may belong to another group. Such spaces are planned as a *forecast*, which is
never committed.
"""

from collections import defaultdict
from typing import Final, NamedTuple

from lastgood.api.answers import OneSided
from lastgood_server.cluster.service.reading.reads import Reads
from lastgood_server.cluster.service.rollback.deadline import ReportDeadline
from lastgood_server.cluster.service.rollback.one_sided import OneSidedSearch
from lastgood_server.cluster.service.rollback.plan import SEARCH_BATCH_SPACES, Plan, PlannedSpace
from lastgood_server.node.machine import StateMachine
from lastgood_server.node.reads.rollbacks import OverwrittenChanges
from lastgood_server.node.rollback.count import VersionRun, clip_runs

CHANGES_MAX: Final = 1 << 20  # the report has a lower limit, so it warns of whatever this leaves unexamined


class _UndoneTrades(NamedTuple):
    """The trades among the changes that the rollback of one space undoes."""

    lvc: int  # the version that was planned
    runs: list[VersionRun]
    next_uids: dict[str, int]  # the next space in the ring, by transaction ID


class WholeTrades:
    """Keeps the trades of one plan whole. Create it after `Plan.build`."""

    def __init__(self, reads: Reads, plan: Plan, *, machine: StateMachine) -> None:
        self._reads = reads
        self._machine = machine
        self._plan = plan
        self._forecast = plan.empty_copy()
        self._search = OneSidedSearch(reads, machine, ReportDeadline(is_dry_run=True), CHANGES_MAX)
        self._undone: dict[int, _UndoneTrades] = {}  # by uid
        self._undone_earlier: dict[int, dict[str, int]] = {}  # by uid: the trades that earlier rollbacks have undone
        self._unforecast_names = set(plan.selection.names_of_pending_groups)

    async def withdraw_split_trades(self) -> None:
        """Call this whenever the plan has changed. It reads only the changes that are new. Raises ProblemError."""
        if not self._plan.request.keeps_trades_whole or not self._machine.cluster_reader.has_atomic_saves:
            return
        uids = await self._read_trades()
        previous_parts = defaultdict[int, list[tuple[int, str]]](list)  # by uid: the parts that point to that space
        for uid in uids:
            await self._reads.pace()
            for tx_id, next_uid in self._undone[uid].next_uids.items():
                previous_parts[next_uid].append((uid, tx_id))
        unchecked_uids = sorted(previous_parts)
        while unchecked_uids:
            await self._reads.pace()
            next_uid = unchecked_uids.pop()
            for uid, tx_id in previous_parts[next_uid]:
                is_undone_there = next_uid in uids and tx_id in self._undone[next_uid].next_uids
                if uid in uids and not is_undone_there and not await self._was_undone_earlier(next_uid, tx_id):
                    self._withdraw(uid, next_uid, tx_id)
                    uids.remove(uid)
                    unchecked_uids.append(uid)
        self._plan.trades_of_other_groups = {
            tx_id for uid in self._forecast.planned_spaces for tx_id in self._undone[uid].next_uids
        }

    async def _read_trades(self) -> set[int]:
        """Reads the trades of the planned spaces, and of all that they lead to in other groups. Returns the uids."""
        name_of = self._machine.version_reader.name_of
        uids = set[int]()
        while unread := [
            planned
            for plan in (self._plan, self._forecast)
            for uid, planned in plan.planned_spaces.items()
            if uid not in uids
        ]:
            next_names = set[str]()
            for planned in unread:
                uids.add(planned.current.uid)
                next_names.update(name_of(uid) or "" for uid in (await self._trades_of(planned)).values())
            next_names &= self._unforecast_names
            self._unforecast_names -= next_names
            await self._forecast.plan_spaces(sorted(next_names), SEARCH_BATCH_SPACES)
        return uids

    async def _trades_of(self, planned: PlannedSpace) -> dict[str, int]:
        current = planned.current
        known = self._undone.get(current.uid)
        if known is None or clip_runs(planned.undone, 0, known.lvc) != known.runs:
            known = _UndoneTrades(0, [], {})
        await self._reads.pace()
        new_changes = OverwrittenChanges(current.space, clip_runs(planned.undone, known.lvc, current.lvc))
        known.next_uids.update(await self._search.read_atomic_saves(current.uid, new_changes))
        self._undone[current.uid] = _UndoneTrades(current.lvc, planned.undone, known.next_uids)
        return known.next_uids

    async def _was_undone_earlier(self, uid: int, tx_id: str) -> bool:
        if uid not in self._undone_earlier:
            self._undone_earlier |= await self._search.read_rolled_back_saves({uid})
        return tx_id in self._undone_earlier[uid]

    def _withdraw(self, uid: int, next_uid: int, tx_id: str) -> None:
        plan = self._plan if uid in self._plan.planned_spaces else self._forecast
        other = self._machine.version_reader.name_of(next_uid)
        plan.withdraw(uid, OneSided(plan.planned_spaces[uid].current.space, other, tx_id))

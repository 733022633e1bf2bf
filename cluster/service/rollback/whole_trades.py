"""Withdraws the spaces from a plan whose rollback would undo only their side of a *trade*, which is an atomic save.

A withdrawn space keeps all its trades, so the spaces on their other sides are withdrawn in turn. The parts of a trade
form a ring (one_sided.py), which this follows until no further trade is split.

A side that a trade has not changed is ignored. A *cycle* of trades, which together leave a space as it was, counts as
undone if all its trades are undone on their other sides (neutral_changes.py).

In a rollback in groups, the other side may belong to another group. Such spaces are planned as a *forecast*, which is
never committed. They may change before their group runs, so the client has the outcome checked after the last group.
"""

from collections import defaultdict
from dataclasses import dataclass
from functools import partial
from typing import Final, NamedTuple

from lastgood.api.answers import OneSided
from lastgood_server.cluster.service.reading.reads import Reads
from lastgood_server.cluster.service.rollback.deadline import ReportDeadline
from lastgood_server.cluster.service.rollback.neutral_changes import NeutralChanges
from lastgood_server.cluster.service.rollback.one_sided import OneSidedSearch
from lastgood_server.cluster.service.rollback.plan import SEARCH_BATCH_SPACES, SPACES_MAX, Plan, PlannedSpace
from lastgood_server.node.machine import StateMachine
from lastgood_server.node.reads.rollbacks import OverwrittenChanges
from lastgood_server.node.rollback.count import VersionRun, clip_runs

CHANGES_MAX: Final = 1 << 20  # the report has a lower limit, so it warns of whatever this leaves unexamined


class _UndoneTrades(NamedTuple):
    """The trades among the changes that the rollback of one space undoes."""

    lvc: int  # the version that was planned
    runs: list[VersionRun]
    next_uids: dict[str, int]  # the next space in the ring, by transaction ID


@dataclass(eq=False)
class _Reversal:
    """Changes of one space that are undone together or not at all: a rollback or a cycle."""

    uid: int
    next_uids: dict[str, int]
    is_cycle: bool = False
    is_withdrawn: bool = False


class WholeTrades:
    """Keeps the trades of one plan whole. Create it after `Plan.build`."""

    def __init__(self, reads: Reads, plan: Plan, *, machine: StateMachine) -> None:
        self._reads = reads
        self._machine = machine
        self._plan = plan
        self._forecast = plan.empty_copy()
        self._search = OneSidedSearch(reads, machine, ReportDeadline(is_dry_run=True), CHANGES_MAX)
        self._neutral = NeutralChanges(reads, machine=machine)
        self._undone: dict[int, _UndoneTrades] = {}  # by uid
        self._undone_earlier: dict[int, dict[str, int]] = {}  # by uid: the trades that earlier rollbacks have undone
        self._unforecast_names = set(plan.selection.names_of_pending_groups)
        self._reversals = defaultdict[str, list[_Reversal]](list)  # by transaction ID

    async def withdraw_split_trades(self) -> None:
        """Call this whenever the plan has changed. It reads only the changes that are new. Raises ProblemError."""
        if not self._plan.request.keeps_trades_whole or not self._machine.cluster_reader.has_atomic_saves:
            return
        self._reversals.clear()
        await self._add_planned_spaces()
        for uid, trade in await self._find_split_trades():
            (self._plan if uid in self._plan.planned_spaces else self._forecast).withdraw(uid, trade)
        self._plan.whole_trades = {
            tx_id
            for tx_id, reversals in self._reversals.items()
            if not all(reversal.is_withdrawn for reversal in reversals)
        }

    async def find_split_by_groups(self, undo_labels: list[str]) -> list[OneSided]:
        """Returns the trades that the completed groups with these labels have left split. Raises ProblemError."""
        if not self._machine.cluster_reader.has_atomic_saves:
            return []
        selected_names, self._unforecast_names = self._unforecast_names, set()  # a label may concern other spaces too
        self._reversals.clear()
        for label in undo_labels:
            slices = partial(self._machine.rollback_reader.find_undone_changes_in_slices, label, SPACES_MAX)
            for changes in await self._reads.run_sliced_or_raise(slices):
                await self._reads.pace()
                if changes.key in selected_names and (uid := self._machine.version_reader.uid_of(changes.key)):
                    self._add(_Reversal(uid, await self._search.read_atomic_saves(uid, changes)))
        await self._add_cycles()
        return [trade for _, trade in await self._find_split_trades()]

    def _add(self, reversal: _Reversal) -> None:
        for tx_id in reversal.next_uids:
            self._reversals[tx_id].append(reversal)

    async def _add_planned_spaces(self) -> None:
        """Reads the trades of the planned spaces, and of all that they lead to in other groups."""
        uids = set[int]()
        while True:
            for plan in (self._plan, self._forecast):
                for uid, planned in plan.planned_spaces.items():
                    if uid not in uids:
                        uids.add(uid)
                        self._add(_Reversal(uid, await self._trades_of(planned)))
            if not (names := await self._add_cycles()):
                return
            self._unforecast_names -= names
            await self._forecast.plan_spaces(sorted(names), SEARCH_BATCH_SPACES)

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

    async def _add_cycles(self) -> set[str]:
        """Adds the cycles that contain remaining sides. Returns the spaces that need a forecast first."""
        unforecast_names = set[str]()
        unchecked = self._all_sides()
        while unchecked:
            reversal, tx_id = unchecked.pop()
            if (uid := await self._find_remaining_side(reversal, tx_id)) is None:
                continue
            name = self._machine.version_reader.name_of(uid) or ""
            if name in self._unforecast_names:
                unforecast_names.add(name)
            elif uid not in self._plan.planned_spaces and uid not in self._forecast.planned_spaces:
                changes = OverwrittenChanges(name, await self._neutral.find_cycle(uid, tx_id))
                cycle = _Reversal(uid, await self._search.read_atomic_saves(uid, changes), is_cycle=True)
                # A rollback into the middle of a cycle has brought the effects of its first trades back.
                is_intact = cycle.next_uids.keys().isdisjoint(await self._trades_undone_earlier(uid))
                if is_intact and tx_id in cycle.next_uids:
                    self._add(cycle)
                    unchecked += [(cycle, other_id) for other_id in cycle.next_uids]
        return unforecast_names

    def _all_sides(self) -> list[tuple[_Reversal, str]]:
        return [(reversal, tx_id) for tx_id, reversals in self._reversals.items() for reversal in reversals]

    async def _find_split_trades(self) -> list[tuple[int, OneSided]]:
        """Withdraws reversals until no trade is split. Returns the uid of each such rollback, with one trade."""
        name_of = self._machine.version_reader.name_of
        split_trades = []
        unchecked = self._all_sides()
        while unchecked:
            reversal, tx_id = unchecked.pop()
            if reversal.is_withdrawn or (uid := await self._find_remaining_side(reversal, tx_id)) is None:
                continue
            if await self._neutral.find_unchanged_side(reversal.uid, tx_id) is not None:
                continue
            reversal.is_withdrawn = True
            unchecked += [(other, other_id) for other_id in reversal.next_uids for other in self._reversals[other_id]]
            if not reversal.is_cycle:
                split_trades.append((reversal.uid, OneSided(name_of(reversal.uid) or "", name_of(uid), tx_id)))
        return split_trades

    async def _find_remaining_side(self, reversal: _Reversal, tx_id: str) -> int | None:
        """Follows the ring of a trade, and returns the uid of the first space in which it would remain."""
        await self._reads.pace()
        next_uids = {other.uid: other.next_uids[tx_id] for other in self._reversals[tx_id] if not other.is_withdrawn}
        uid = reversal.next_uids[tx_id]
        visited_uids = {reversal.uid}
        while uid not in visited_uids:
            visited_uids.add(uid)
            if uid in next_uids:
                uid = next_uids[uid]
            elif tx_id in (undone_earlier := await self._trades_undone_earlier(uid)):
                uid = undone_earlier[tx_id]
            elif (side := await self._neutral.find_unchanged_side(uid, tx_id)) is not None:
                uid = side.next_uid
            else:
                return uid
        return None

    async def _trades_undone_earlier(self, uid: int) -> dict[str, int]:
        if uid not in self._undone_earlier:
            self._undone_earlier |= await self._search.read_rolled_back_saves({uid})
        return self._undone_earlier[uid]

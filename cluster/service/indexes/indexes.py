"""Keeps an `Index` for each declaration, and chooses the one that serves a listing."""

import asyncio
import shlex
from collections.abc import Callable, Coroutine, Mapping, Sequence
from functools import partial
from typing import Any, Final

from msgspec import UNSET

from lastgood.api.answers import IndexInfo
from lastgood.api.requests import ListStates
from lastgood_server.cluster.answer import ProblemError
from lastgood_server.cluster.sandbox.budget import NODE_BUDGET, SHORT_TASK_RESERVE_BYTES, SandboxBudget
from lastgood_server.cluster.sandbox.where import Condition, Path, parse_field_path
from lastgood_server.cluster.service.indexes.filters import Filter, narrow
from lastgood_server.cluster.service.indexes.index import GROWTH_BYTES_PER_CHECK, Index
from lastgood_server.cluster.service.indexes.plans import ORDERED_CURSOR, Order, Plan
from lastgood_server.cluster.service.indexes.search import IndexSearch
from lastgood_server.cluster.service.indexes.state_keys import StateKeys
from lastgood_server.cluster.service.pace import ConcurrencyLimit
from lastgood_server.cluster.service.reading.barrier import Barrier
from lastgood_server.cluster.service.reading.reads import read_behind_barrier
from lastgood_server.node.machine import StateMachine

CATCH_UP_S_MAX: Final = 2.0
REBUILD_WAIT_S_MAX: Final = 0.1  # another node can probably respond immediately
WAITING_LISTINGS_MAX: Final = 128  # they all resume in one iteration of the event loop
MEMORY_CHECK_INTERVAL_S: Final = 2.0


class Indexes:
    """The indexes of this node. It is the `ContentListener` of the state machine. Event loop only."""

    def __init__(
        self,
        barrier: Barrier,
        keys: StateKeys,
        spawn: Callable[[Coroutine[Any, Any, Any]], asyncio.Task[Any]],
        *,
        machine: StateMachine,
        wall_ms: Callable[[], int],
        budget: SandboxBudget = NODE_BUDGET,
    ) -> None:
        self._barrier = barrier
        self._keys = keys
        self._spawn = spawn
        self._machine = machine
        self._wall_ms = wall_ms
        self._budget = budget
        # Each index with its task. After a change of fields, a prefix keeps its old index until the new one is built.
        self._tasks: dict[Index, asyncio.Task[None]] = {}
        self._prefixes: tuple[str, ...] = ()
        self._declared: Mapping[str, Sequence[str]] = {}
        self._loaded_ms = 0  # the wall time at which the node's state was loaded
        self._memory_task: asyncio.Task[None] | None = None
        self._is_closed = False
        self._waiting_listings = ConcurrencyLimit(
            WAITING_LISTINGS_MAX, "listings are waiting for an index on this node"
        )
        machine.set_content_listener(self)

    def close(self) -> None:
        self._is_closed = True
        for index in [*self._tasks]:
            self._drop(index)
        self._keys.close()

    def describe(self, prefix: str, fields: Sequence[str]) -> IndexInfo:
        indexes = [index for index in self._tasks if index.prefix == prefix]
        memory_bytes = sum(index.table.memory_bytes for index in indexes)
        for index in indexes:
            if tuple(index.fields) == tuple(fields):
                space_count = index.table.row_count
                return IndexInfo(
                    prefix, [*fields], index.is_ready, space_count, index.progress, memory_bytes, index.error
                )
        return IndexInfo(prefix, [*fields], ready=False)

    # ------------------------------------------------------------ reports of apply

    def on_state_replaced(self) -> None:
        for index in [*self._tasks]:
            self._drop(index)
        self._loaded_ms = self._wall_ms()
        self._follow_declarations(is_rebuild=True)

    def on_content_changed(self, name: str) -> None:
        if name.startswith(self._prefixes):
            for index in self._tasks:
                if index.covers(name):
                    index.record_change(name)

    def on_entry_applied(self, *, has_bulk_rollback: bool) -> None:
        if self._declared is not self._machine.cluster_reader.indexes:
            self._follow_declarations(is_rebuild=self._machine.wall_ms < self._loaded_ms)
        if has_bulk_rollback:
            for index in self._tasks:
                index.record_rollback()

    # ------------------------------------------------------------ declarations

    def _follow_declarations(self, *, is_rebuild: bool) -> None:
        self._declared = self._machine.cluster_reader.indexes
        for index in [*self._tasks]:
            if index.prefix not in self._declared or (self._is_outdated(index) and not index.is_built):
                self._drop(index)
        for prefix, fields in self._declared.items():
            current = next((index for index in self._tasks if (index.prefix, index.fields) == (prefix, fields)), None)
            if current is None and not self._is_closed:
                versions = self._machine.version_reader
                new_index = partial(Index, budget=self._budget, versions=versions, is_rebuild=is_rebuild)
                self._start(new_index(prefix, fields, self._barrier, self._keys))
        self._prefixes = tuple(self._declared)

    def _is_outdated(self, index: Index) -> bool:
        return index.fields != self._declared.get(index.prefix)

    def _start(self, index: Index) -> None:
        self._tasks[index] = self._spawn(index.run(self._drop_predecessors, self._on_shortage))
        if self._memory_task is None or self._memory_task.done():
            self._memory_task = self._spawn(self._guard_memory())

    def _drop(self, index: Index) -> None:
        self._tasks.pop(index).cancel()
        index.release()

    def _drop_predecessors(self, successor: Index) -> None:
        for index in [index for index in self._tasks if index.prefix == successor.prefix and index is not successor]:
            self._drop(index)

    # ------------------------------------------------------------ memory

    def _on_shortage(self, index: Index) -> None:
        """Frees an index, and builds it again when it fits."""
        if self._is_outdated(index):
            self._drop(index)
            return
        self._tasks[index].cancel()
        index.give_up_memory()
        self._start(index)
        for predecessor in [other for other in self._tasks if other.prefix == index.prefix and other is not index]:
            if not set(predecessor.fields) <= set(index.fields):  # otherwise, deleting a field would free nothing
                self._drop(predecessor)

    async def _guard_memory(self) -> None:
        """Frees the largest index if the node has grown so much that saves would fail for lack of memory."""
        was_short = False
        while self._tasks:
            await asyncio.sleep(MEMORY_CHECK_INTERVAL_S)
            spare_bytes = self._budget.spare_bytes()
            is_short = spare_bytes is not None and spare_bytes < SHORT_TASK_RESERVE_BYTES
            if is_short and was_short and self._tasks:  # a single large request must not cause a rebuild
                largest = max(self._tasks, key=lambda index: index.table.memory_bytes)
                if largest.table.memory_bytes >= GROWTH_BYTES_PER_CHECK:
                    self._on_shortage(largest)
                    is_short = False
            was_short = is_short

    # ------------------------------------------------------------ listings

    async def search(self, args: ListStates, condition: Condition | None) -> IndexSearch | None:
        """Returns a search that reflects every acknowledged change, or None if the listing must scan.

        Raises ProblemError.
        """
        order_path = _order_path(args)
        may_use_index = condition is not None and args.prefix.startswith(self._prefixes)
        if order_path is None and (not may_use_index or args.strict or args.at is not UNSET):
            return None
        choose = partial(self._choose, args.prefix, condition, order_path)
        choice = await read_behind_barrier(self._barrier, args.consistency, choose)
        while choice is not None:
            index, key_filter = choice
            if not index.is_ready and order_path is None and (index.error or not index.is_rebuild):
                return None
            timeout_s = REBUILD_WAIT_S_MAX if index.is_rebuild and not index.is_built else CATCH_UP_S_MAX
            with self._waiting_listings:
                if index.error is None and await index.catch_up(timeout_s):
                    return self._new_search(args, condition, index, key_filter, order_path)
            if index in self._tasks and not (index.error and order_path is None):
                raise _unavailable(index)
            choice = await read_behind_barrier(self._barrier, "stale", choose)  # it was replaced or has failed
        return None

    def _choose(
        self, prefix: str, condition: Condition | None, order_path: Path | None
    ) -> tuple[Index, Filter | None] | None:
        choices = []
        for index in self._tasks:
            if index.covers(prefix):
                key_filter = None if condition is None else narrow(condition.term, index.columns)
                if order_path is None:
                    is_suitable = key_filter is not None
                else:
                    is_suitable = order_path in index.columns and order_path.text in self._declared[index.prefix]
                if is_suitable:
                    choices.append((index, key_filter))
        if not choices and order_path is not None:
            command = shlex.join(["lastgood", "index", "create", prefix, order_path.text])
            raise ProblemError("bad_request", f"order_by needs an index on that field; create it with `{command}`")
        return max(choices, key=_preference, default=None)

    def _new_search(
        self,
        args: ListStates,
        condition: Condition | None,
        index: Index,
        key_filter: Filter | None,
        order_path: Path | None,
    ) -> IndexSearch:
        order = None if order_path is None else Order(index.columns[order_path], str(args.order_by).startswith("-"))
        comparisons = () if condition is None else condition.comparisons
        paths = {order_path, *(part.path for part in comparisons)}
        return IndexSearch(
            Plan(index.table, args.prefix, key_filter, order), self._barrier, self._keys,
            versions=self._machine.version_reader, prefix=args.prefix, after=args.after, order_path=order_path,
            is_selective=all(part.path in index.columns and part.symbol not in ("!=", "<>") for part in comparisons),
            find_missing_fields=partial(index.missing_fields, paths),
        )  # fmt: skip


def _preference(choice: tuple[Index, Filter | None]) -> tuple[bool, bool, bool, int]:
    index, key_filter = choice
    return index.is_ready, index.error is None, key_filter is not None, len(index.prefix)


def _order_path(args: ListStates) -> Path | None:
    """Raises ProblemError if `order_by` is invalid, or conflicts with another parameter."""
    if args.order_by is UNSET:
        return None
    if args.at is not UNSET or args.strict:
        other = "`strict`" if args.strict else "`at`"
        raise ProblemError("bad_request", f"order_by cannot be combined with {other}, which does not use indexes")
    if args.after and not ORDERED_CURSOR.fullmatch(args.after):
        raise ProblemError("bad_request", f"after is {args.after!r:.200}, which is not from a listing with order_by")
    path = parse_field_path(args.order_by.removeprefix("-"))
    if not path.names or not all(path.names):
        raise ProblemError("bad_request", f"invalid order_by {args.order_by!r:.80}: name one field, without `*`")
    return path


def _unavailable(index: Index) -> ProblemError:
    if index.error is not None:
        state = f"cannot use the index of {index.prefix!r}: {index.error}"
    elif index.is_built:
        state = f"is updating the index of {index.prefix!r} after many changes; retry, or try another node"
    else:
        state = f"has built {index.progress:.0%} of the index of {index.prefix!r}; retry, or try another node"
    return ProblemError("indexing", f"this node {state}")

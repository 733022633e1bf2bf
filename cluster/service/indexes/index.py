"""Builds one index, and keeps it up to date with the spaces that apply reports as changed.

A *pass* updates the rows of all spaces that were reported before it began. It runs as soon as a listing waits for it,
and otherwise so rarely that a space which is saved often is not decoded for every save.
"""

import asyncio
from collections.abc import Awaitable, Callable, Container, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

from lastgood_server.cluster.answer import ProblemError
from lastgood_server.cluster.sandbox.budget import SHORT_TASK_RESERVE_BYTES, SandboxBudget
from lastgood_server.cluster.sandbox.where import Path, parse_field_path
from lastgood_server.cluster.service.indexes.state_keys import SLICE_S, StateKeys
from lastgood_server.cluster.service.indexes.table import IndexTable, Row, version_of
from lastgood_server.cluster.service.reading.barrier import Barrier
from lastgood_server.cluster.service.reading.reads import read_behind_barrier
from lastgood_server.cluster.service.rollback.select import error_detail
from lastgood_server.cluster.service.saved.contents import StoredState
from lastgood_server.cluster.telemetry.logs import get_log
from lastgood_server.node.reads.versions import VersionReader

SLICE_SPACES_MAX: Final = 64
PASS_INTERVAL_S_MIN: Final = 1.0  # these two limits apply while no listing waits
PASS_TIME_SHARE_MAX: Final = 0.05
RETRY_S: Final = 0.2  # after an error that says nothing about the index, such as during a snapshot transfer
FAILED_RETRY_S: Final = 5.0
RESERVE_BYTES: Final = 2 * SHORT_TASK_RESERVE_BYTES  # an index grows only while this much memory is spare
GROWTH_BYTES_PER_CHECK: Final = 1 << 20

_log: Final = get_log("cluster.service")


class Index:
    """The index of some fields under a prefix. `run` maintains it. Event loop only."""

    def __init__(
        self,
        prefix: str,
        fields: Sequence[str],
        barrier: Barrier,
        keys: StateKeys,
        *,
        budget: SandboxBudget,
        versions: VersionReader,
        is_rebuild: bool,
    ) -> None:
        """`is_rebuild` means that the declaration is older than this node's state, so clients already rely on it."""
        self.prefix = prefix
        self.fields = fields
        self.columns = {parse_field_path(field): f"k{number}" for number, field in enumerate(fields)}
        self.is_rebuild = is_rebuild
        self._barrier = barrier
        self._keys = keys
        self._budget = budget
        self._versions = versions
        self.error: str | None = None  # why the index cannot be used until the cause is removed
        self._needed_bytes = 0  # the estimated size of an index that did not fit
        self._has_changes = asyncio.Event()
        self._is_awaited = asyncio.Event()  # a listing waits for the next pass
        self._next_pass_done = asyncio.Event()
        self._clear()

    def _clear(self) -> None:
        self.table = IndexTable(len(self.fields))
        self.is_built = False
        self._changed_names: set[str] = set()
        self._changed_uids: list[Sequence[int]] = []
        self._is_in_pass = False
        self._is_pass_urgent = False
        self._checked_bytes = 0  # the size of the table when the spare memory was last checked

    def covers(self, name: str) -> bool:
        """Also accepts the prefix of a listing. The hidden spaces that receive streams need a prefix of their own."""
        return name.startswith(self.prefix) and (bool(self.prefix) or not name.startswith("."))

    @property
    def is_ready(self) -> bool:
        return self.is_built and self.error is None

    @property
    def is_out_of_memory(self) -> bool:
        return self._needed_bytes > 0

    @property
    def progress(self) -> float:
        if self.is_built:
            return 1.0
        return min(0.99, round(self.table.row_count / max(1, self._versions.count(self.prefix)), 2))

    def missing_fields(self, paths: Container[Path | None]) -> list[str]:
        """Returns those of the paths that are indexed, but that no state has."""
        return [path.text for path, column in self.columns.items() if path in paths and self.table.lacks_field(column)]

    # ------------------------------------------------------------ changes

    def record_change(self, name: str) -> None:
        if not self._needed_bytes:
            self._changed_names.add(name)
            self._has_changes.set()

    def record_rollback(self) -> None:
        """Records the spaces that pending bulk rollbacks change, which is all that a new one can have changed."""
        if not self._needed_bytes:
            self._changed_uids = self._versions.awaiting_rollback(self.prefix) + self._changed_uids
            self._has_changes.set()

    async def catch_up(self, timeout_s: float) -> bool:
        """Waits until the table reflects every entry that has been applied so far. Returns False after the timeout."""
        if self.is_ready and not (self._is_in_pass or self._changed_names or self._changed_uids):
            return True
        pass_done = self._next_pass_done
        self._has_changes.set()
        self._is_awaited.set()
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await pass_done.wait()
        return pass_done.is_set() and self.is_built

    def release(self) -> None:
        """Frees the table once its task has been cancelled. The listings that wait for a pass stop waiting."""
        self._clear()
        self._next_pass_done.set()
        self._next_pass_done = asyncio.Event()

    def give_up_memory(self) -> None:
        """Frees the table for lack of memory. The next call of `run` waits until the index fits."""
        share = 1.0 if self.is_built else self.table.row_count / max(1, self._versions.count(self.prefix))
        self._needed_bytes = round(self.table.memory_bytes / min(1.0, share or 1.0))
        limit_bytes = self._budget.limit_bytes() or 0
        self.error = (
            f"the index needs about {(self._needed_bytes >> 20) + 1} MiB, which does not fit under the node's memory "
            f"limit of {limit_bytes >> 20} MiB; raise the limit, or remove fields with `lastgood index delete`"
        )
        _log.warning("index.memory_limit", prefix=self.prefix, needed_bytes=self._needed_bytes, limit_bytes=limit_bytes)
        self.release()

    # ------------------------------------------------------------ building and refreshing

    async def run(self, on_built: Callable[[Index], None], on_shortage: Callable[[Index], None]) -> None:
        """Runs until it is cancelled, or until it has called `on_shortage` because the table may not grow further."""
        while self._needed_bytes and not self._has_spare_memory(self._needed_bytes):
            await asyncio.sleep(FAILED_RETRY_S)
        self._needed_bytes = 0
        self.error = None
        try:
            await self._build()
            await self._run_pass()
            on_built(self)
            await self._keep_refreshing()
        except MemoryError:
            on_shortage(self)

    async def _build(self) -> None:
        last_name = ""
        while True:
            read_names = partial(self._versions.names_after, last_name, self.prefix, SLICE_SPACES_MAX)
            names = await self._retry(partial(read_behind_barrier, self._barrier, "stale", read_names))
            if not names:
                return
            last_name = names[-1]
            await self._update(names, is_new=True)

    async def _keep_refreshing(self) -> None:
        now = asyncio.get_running_loop().time
        rest_until_s = now() + PASS_INTERVAL_S_MIN
        while True:
            await self._has_changes.wait()
            with suppress(TimeoutError):
                async with asyncio.timeout_at(rest_until_s):
                    await self._is_awaited.wait()
            started_s = now()
            await self._run_pass()
            rest_until_s = started_s + max(PASS_INTERVAL_S_MIN, (now() - started_s) / PASS_TIME_SHARE_MAX)

    async def _run_pass(self) -> None:
        names, self._changed_names = self._changed_names, set()
        uid_lists, self._changed_uids = self._changed_uids, []
        pass_done, self._next_pass_done = self._next_pass_done, asyncio.Event()
        self._is_pass_urgent = self.is_built and self._is_awaited.is_set()
        self._is_in_pass = True
        self._has_changes.clear()
        self._is_awaited.clear()
        try:
            for uids in uid_lists:
                for start in range(0, len(uids), SLICE_SPACES_MAX):
                    read_names = partial(self._names_of, uids[start : start + SLICE_SPACES_MAX])
                    await self._update(
                        await self._retry(partial(read_behind_barrier, self._barrier, "stale", read_names))
                    )
            while names:
                await self._update([names.pop() for _ in range(min(len(names), SLICE_SPACES_MAX))])
            self.is_built = True
            self._is_in_pass = False
        finally:
            pass_done.set()

    def _names_of(self, uids: Sequence[int]) -> list[str]:
        return [name for name in map(self._versions.name_of, uids) if name is not None and self.covers(name)]

    async def _update(self, names: list[str], *, is_new: bool = False) -> None:
        """Brings the rows of these spaces up to date. With `is_new`, none of them has a row yet."""
        while names:
            is_urgent = self._is_pass_urgent or (self.is_built and self._is_awaited.is_set())
            await self._keys.take_turn(is_urgent=is_urgent)
            names = names[await self._retry(partial(self._update_some, names, is_new=is_new)) :]
            if (table_bytes := self.table.memory_bytes) >= self._checked_bytes + GROWTH_BYTES_PER_CHECK:
                self._checked_bytes = table_bytes
                if not self._has_spare_memory(GROWTH_BYTES_PER_CHECK):
                    raise MemoryError

    async def _update_some(self, names: list[str], *, is_new: bool) -> int:
        """Updates the rows of the first names, and returns how many."""
        states = await read_behind_barrier(self._barrier, "stale", partial(self._pin_some, names))
        old_versions = {} if is_new else self.table.versions(names[: len(states)])
        changed = {
            name: state
            for name, state in zip(names, states, strict=False)
            if state is not None and (is_new or version_of(state) != old_versions.get(name))
        }
        all_keys = await self._keys.compute([*changed.values()], [*self.columns])
        rows: list[Row] = [
            (name, version_of(state), *keys) for (name, state), keys in zip(changed.items(), all_keys, strict=True)
        ]
        self.table.put(rows, new_row_count=len(changed.keys() - old_versions.keys()))
        self.table.delete([name for name, state in zip(names, states, strict=False) if state is None])
        return len(states)

    def _pin_some(self, names: list[str]) -> list[StoredState | None]:
        now = asyncio.get_running_loop().time
        until_s = now() + SLICE_S  # reached if the states of pending rollbacks have to be computed
        states = []
        for name in names:
            states.append(self._keys.pin(name))
            if now() >= until_s:
                break
        return states

    async def _retry[T](self, attempt: Callable[[], Awaitable[T]]) -> T:
        """Repeats an attempt until it succeeds, because the index would be wrong without its result."""
        while True:
            try:
                result = await attempt()
            except MemoryError:
                raise
            except Exception as error:
                if isinstance(error, ProblemError) and error.is_transient:
                    await asyncio.sleep(RETRY_S)
                    continue
                if self.error is None:
                    _log.error("index.failed", prefix=self.prefix, error=error)
                detail = error_detail(error) if isinstance(error, ProblemError) else "see the node's log"
                self.error = f"a state cannot be read: {detail}"
                await asyncio.sleep(FAILED_RETRY_S)
            else:
                self.error = None
                return result

    def _has_spare_memory(self, nbytes: int) -> bool:
        spare_bytes = self._budget.spare_bytes()
        return spare_bytes is None or spare_bytes >= RESERVE_BYTES + nbytes

"""Rollbacks of all spaces below a prefix to a time. First the log gets the old state of each space that has changed
since; then one entry switches all.

Only pages that differ go through the log. That takes a while, in which clients go on writing. So a bulk snapshot comes
first, and each space can go back to it. Spaces that had changed before it get the older state that they shall go back
to (`RecallSpacesOp`). The switch itself takes no time: the spaces follow it later, as in any rollback of many spaces
(node/tables/bulk.py).
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final, NamedTuple

from msgspec.structs import replace

from lastgood.api.operation import FLEET_STEP
from lastgood_server.cluster.answer import Answer, ProblemError, Reply
from lastgood_server.cluster.config import NodeConfig
from lastgood_server.cluster.service.conditions import refusal, unwrap
from lastgood_server.cluster.service.reading.reads import Reads
from lastgood_server.cluster.service.rollback.ask import Ask
from lastgood_server.cluster.service.rollback.searches import each
from lastgood_server.cluster.service.rollback.select import StatesAtTime
from lastgood_server.cluster.service.rollback.submit import applied
from lastgood_server.cluster.service.writing.levels import LevelCheck
from lastgood_server.cluster.service.writing.pipeline import WritePipeline
from lastgood_server.cluster.service.writing.staging import StageQueue
from lastgood_server.cluster.storage.archivist import Archivist
from lastgood_server.node.log import commands as ops
from lastgood_server.node.log.commands import RESTORED
from lastgood_server.node.log.levels import DELETION_HISTORY
from lastgood_server.node.log.results import Refusal
from lastgood_server.node.machine import StateMachine

BYTES_MAX: Final = 1 << 30  # of pages that differ from now, in all spaces
ATTEMPTS_MAX: Final = 3
SPACES_AN_OPERATION: Final = 64  # spaces in one operation, which takes each node some ten milliseconds
OPERATION_BYTES_MAX: Final = 256 << 10
RECALLED_BYTES: Final = 64  # bytes of an operation for each space, besides its pages


class Prepared(NamedTuple):
    """The entry that switches all spaces. `earlier`: see `StatesAtTime`. `targets`: for a dry run, which writes nothing
    to the log, the version that each changed space goes back to, by uid."""

    switch: ops.RollbackSpacesOp
    earlier: int
    targets: dict[int, int]


class ToTime:
    """Prepares one such rollback. Loop thread only."""

    def __init__(
        self,
        reads: Reads,
        staging: StageQueue,
        ask: Ask,
        at_ms: int,
        *,
        archivist: Archivist | None,
        config: NodeConfig,
        levels: LevelCheck,
        machine: StateMachine,
        pipeline: WritePipeline,
    ) -> None:
        self._archivist, self._config, self._levels = archivist, config, levels
        self._machine, self._pipeline = machine, pipeline
        self._reads, self._staging, self._ask = reads, staging, ask
        self._states = StatesAtTime(reads, at_ms, or_before=ask.args.or_before)
        self._snapshot_index = 0
        self._targets: dict[int, int] = {}

    async def prepare(self) -> Prepared:
        """Raises ProblemError."""
        machine, reads, args = self._machine, self._reads, self._ask.args
        prefix, at_ms = args.prefix or "", self._states.at_ms
        counter = await (self._counter() if args.dry_run else self._begin(prefix))
        or_none = (args.idempotency_key or "").startswith(FLEET_STEP)
        slices = partial(machine.of_rollbacks.since_slices, prefix, at_ms, counter, self._snapshot_index, or_none)
        since = await reads.found(slices)
        names, archivist = since.changed, self._archivist
        if archivist is None:
            names = [*names, *(name for name, _, _ in since.unsure)]
        elif since.unsure:
            names = [*names, *await archivist.changed_since(since.unsure, at_ms)]
        unwrap(machine.of_rollbacks.check_recalled(prefix, len(names)))
        switch = self._ask.switch(since.then)
        if machine.of_cluster.level < DELETION_HISTORY:
            plan = await reads.sliced(partial(machine.of_rollbacks.plan_slices, switch))
            if machine.of_rollbacks.restores_namesakes(plan):
                self._levels.need(
                    DELETION_HISTORY, "a rollback to a time since which two spaces of one name were deleted"
                )
        if args.dry_run:
            await each(names, self._find_target)
        else:
            submitter = _Submitter(self._submit, self._config.batch_bytes_max)
            pieces = [names[start : start + SPACES_AN_OPERATION] for start in range(0, len(names), SPACES_AN_OPERATION)]
            await each(pieces, partial(self._prepare_some, submitter))
            await submitter.flush()
        return Prepared(switch, self._states.earlier, self._targets)

    async def _counter(self) -> int:
        """Finds the counter's value at that time, which tells which spaces existed."""
        found: int = await self._reads.sliced(partial(self._machine.of_rollbacks.counter_slices, self._states.at_ms))
        return found

    async def _begin(self, prefix: str) -> int:
        """Takes the bulk snapshot of the spaces of that time, and returns their counter. Entries of a recent time may
        still be on their way: if they create or delete spaces, it is taken again."""
        machine = self._machine
        is_over = machine.of_versions.index_after(self._states.at_ms) < machine.applied_index
        for _ in range(ATTEMPTS_MAX):
            counter = await self._counter()
            self._snapshot_index = (await applied(self._pipeline, ops.BulkSnapshotOp(prefix, counter))).index
            if is_over or counter == await self._counter():
                return counter
        raise ProblemError("rate_limited", "that time has not yet passed on the leader's clock; try again")

    async def _find_target(self, name: str) -> None:
        lvc = await self._states.lvc(name)
        if (uid := self._machine.of_versions.uid_of(name)) is not None:
            self._targets[uid] = lvc

    async def _prepare_some(self, submitter: _Submitter, names: list[str]) -> None:
        """Writes the old states of several spaces to the log. Most of them are in the undo log."""
        while names:
            slices = partial(
                self._machine.of_rollbacks.past_states_slices, names, self._states.at_ms, self._snapshot_index
            )
            found = await self._reads.found(slices)
            for recalled in found.recalled:
                await submitter.add(recalled)
            for name in found.unwritten:
                await self._prepare(submitter, name)
            names = names[found.looked_at :]

    async def _prepare(self, submitter: _Submitter, name: str) -> None:
        """Writes the old state of one space to the log, if it has changed since."""
        past = await self._states.find(name)
        if (recalled := unwrap(self._machine.of_rollbacks.recalled(past, self._snapshot_index))) is not None:
            await submitter.add(recalled)

    async def _submit(self, states: list[ops.Recalled | ops.Replacement], nbytes: int) -> None:
        """Submits the old states of these spaces. Raises ProblemError."""
        snapshot_index = self._snapshot_index
        if packed := [one for one in states if isinstance(one, ops.Replacement)]:
            room: dict[int, int] = {}
            for one in packed:
                if page_size := self._machine.of_versions.page_size(one.uid):
                    room[page_size] = room.get(page_size, 0) + len(one.pages) + 1
            await applied(self._pipeline, ops.PrepareSpacesOp(snapshot_index, packed, room), nbytes)
        recalled = [one for one in states if isinstance(one, ops.Recalled)]
        if not recalled:
            return
        if nbytes <= self._config.batch_bytes_max:
            await applied(self._pipeline, ops.RecallSpacesOp(snapshot_index, recalled), nbytes)
            return
        (large,) = recalled

        def commit(tx: ops.Tx, reply: Reply) -> None:
            asked = ops.RecallSpacesOp(snapshot_index, [replace(large, writes=[])], tx.stage, tx.stage_parts)

            def submit(end: Reply) -> None:
                self._pipeline.submit(
                    asked, 0, lambda done: end(refusal(done) if isinstance(done, Refusal) else Answer(200, None))
                )

            self._staging.commit(tx.stage or "", submit, reply)

        found: asyncio.Future[Answer] = asyncio.get_running_loop().create_future()
        await self._staging.run(ops.Tx("", large.writes), commit, found.set_result, prefix=RESTORED)
        if (answer := await found).status != 200:
            raise ProblemError.of(answer)


class _Submitter:
    """Collects old states of spaces and submits them together. Several tasks may add to it at once."""

    def __init__(
        self, submit: Callable[[list[ops.Recalled | ops.Replacement], int], Awaitable[None]], bytes_max: int
    ) -> None:
        """`bytes_max`: limit of an operation. Larger states get an operation of their own."""
        self._submit = submit
        self._bytes_few = min(OPERATION_BYTES_MAX, bytes_max // 2)
        self._left = BYTES_MAX
        self._found: list[ops.Recalled | ops.Replacement] = []
        self._found_bytes = 0

    async def add(self, recalled: ops.Recalled | ops.Replacement) -> None:
        """Adds the old state of a space, and may submit the collected states. Raises ProblemError if that fails."""
        if isinstance(recalled, ops.Replacement):
            nbytes = len(recalled.content) + RECALLED_BYTES
        else:
            nbytes = sum(len(block) for _, block in recalled.writes) + RECALLED_BYTES
        self._left -= nbytes
        if self._left < 0:
            detail = (
                f"more than {BYTES_MAX >> 20} MiB have changed since then; select fewer spaces, or roll back to a label"
            )
            raise ProblemError("too_large", detail)
        if nbytes > self._bytes_few:
            await self._submit([recalled], nbytes)
            return
        self._found.append(recalled)
        self._found_bytes += nbytes
        if self._found_bytes > self._bytes_few or len(self._found) == SPACES_AN_OPERATION:
            await self.flush()

    async def flush(self) -> None:
        found, nbytes = self._found, self._found_bytes
        self._found, self._found_bytes = [], 0
        if found:
            await self._submit(found, nbytes)

"""Plans the repair of one space: reads its history within the window, and prepares the call of the user's code.

Raising `Leave` skips the space. run.py defines the terms.
"""

from dataclasses import dataclass
from functools import partial

import msgspec

from lastgood.api.answers import SpaceInfo
from lastgood.client.repair.caveats import Caveats
from lastgood.client.repair.concurrency import Concurrency
from lastgood.client.repair.history import SpaceHistory, read_history
from lastgood.client.repair.outcome import Leave, RepairFailed
from lastgood.client.repair.phases import ChangePlan, Transform
from lastgood.client.repair.protocols import RepairHandle
from lastgood.client.repair.responses import restore_types
from lastgood.client.repair.saved import SavedState
from lastgood.client.repair.schemas import pack_repaired
from lastgood.client.repair.script_runners import ScriptRunner
from lastgood.client.repair.spool import Spool
from lastgood.client.repair.step_sample import StepSample
from lastgood.client.repair.typed import TypedFunction
from lastgood.client.repair.versions import find_rollback_targets
from lastgood.client.repair.window import RepairOptions, RepairWindow, VersionSpan
from lastgood.encoding.fields.migration_count import decode_migration_count, migration_count_of, migration_counts_differ
from lastgood.encoding.frame import Memento


@dataclass
class RepairPlanner:
    window: RepairWindow
    options: RepairOptions
    sample: StepSample
    runner: ScriptRunner | TypedFunction
    spool: Spool
    caveats: Caveats
    concurrency: Concurrency

    @property
    def _wants_steps(self) -> bool:
        return self.options.steps or self.options.exact_steps

    async def plan_space(self, space: RepairHandle, info: SpaceInfo) -> ChangePlan | None:
        """Returns None if the window does not select the space."""
        span = await self._find_span(space, info)
        if self.window.may_miss_predecessors(info):
            self.caveats.unknown_predecessors.add(space.name)
        if span.is_approximate:  # this also applies if both moments have led to the same state
            self.caveats.approximate.add(space.name)
            if self._wants_steps:
                self._record_thinning(space.name)
        if not self.window.selects(span):
            return None
        sizes = [version.size for version in (span.before, span.after, *span.predecessors) if version is not None]
        await self.concurrency.reserve(space.name, max([info.size, *sizes]))
        plan = await self._read_plan(space, info, span, self.sample)
        if self.sample.fields:
            plan.with_whole_steps = partial(self._read_plan, space, info, span, StepSample())
        return plan

    async def _find_span(self, space: RepairHandle, info: SpaceInfo) -> VersionSpan:
        """A time is resolved by reading the state, and any other moment without it."""
        reserved_bytes = 0 if self.window.since.time is None else info.size
        await self.concurrency.reserve(space.name, reserved_bytes)
        started_at_s = self.concurrency.clock()
        span = await self.window.span(space, info, reserved_bytes)
        read_bytes = sum(len(version.first_bytes) for version in (span.before, span.after) if version is not None)
        self.concurrency.record_transfer("download", read_bytes, started_at_s)
        return span

    async def _read_plan(
        self, space: RepairHandle, info: SpaceInfo, span: VersionSpan, sample: StepSample
    ) -> ChangePlan:
        # The plan must not refer to the span, which contains entire states.
        before_lvc = span.before.lvc_in_current_space if span.before else 0
        check_rollbacks = partial(self._check_rollbacks, before_lvc)
        await check_rollbacks(space)
        history = await read_history(
            space,
            self.spool,
            span.before,
            span.after,
            span.predecessors,
            steps=self._wants_steps,
            sample=sample,
            is_typed=isinstance(self.runner, TypedFunction),
        )
        if self._wants_steps and span.after is not None:
            async with self.concurrency.history_reads:
                await history.read_steps_up_to(space, span.after.lvc, span.after.size)
        if history.is_thinned:
            self._record_thinning(space.name)
        steps_reach_now = self._wants_steps and self.options.until is None
        prepare = partial(self._prepare_transform, history, after_is_now=steps_reach_now)
        extend_history = partial(self._extend_history, history) if steps_reach_now else None
        return ChangePlan(prepare, check_rollbacks, info.uid, info.epoch, extend_history, before_lvc=before_lvc)

    async def _check_rollbacks(self, before_lvc: int, space: RepairHandle) -> None:
        if self.options.rolled_back_too:
            return
        async with self.concurrency.history_reads:
            target_lvcs = await find_rollback_targets(space, before_lvc, self.window.since.time)
        if target_lvcs:
            raise Leave("it was rolled back since, so its damage may be gone (--rolled-back-too repairs it)")

    async def _extend_history(self, history: SpaceHistory, space: RepairHandle, lvc: int, size: int) -> None:
        await history.read_steps_up_to(space, lvc, size)
        if history.is_thinned:
            self._record_thinning(space.name)

    def _record_thinning(self, name: str) -> None:
        self.caveats.thinned.add(name)
        reason = "its history has been thinned, so steps are missing"
        if self.options.exact_steps:
            raise Leave(reason)
        if not self.options.or_before:
            raise Leave(f"{reason} (--or-before uses the retained ones)")

    def _prepare_transform(self, history: SpaceHistory, *, after_is_now: bool) -> Transform:
        """Returns a function that runs the user's code on a current state. All calls share the decoded history."""
        before, after, *deleted_states = history.states()

        async def transform(now: SavedState) -> Memento | None:
            states = [before, now if after_is_now else after, *deleted_states]
            try:
                if isinstance(self.runner, TypedFunction):
                    # With `step_fields`, even whole steps are plain, so that the function receives only one form.
                    new = await self.runner.repair(history, states, now, has_plain_steps=bool(self.sample.fields))
                else:
                    new = await _repair_as_json(self.runner, history, states, now)
                    self.caveats.record_type_change(history.space, before, now, is_repaired=new is not None)
            except Exception as error:
                if history.sample.fields:
                    error.add_note(f"the steps contained only these fields: {history.sample.fields}")
                raise
            if new is not None:
                self._check_migrations(history, states, now, new)
            return new

        return transform

    def _check_migrations(
        self, history: SpaceHistory, states: list[SavedState | None], now: SavedState, new: Memento
    ) -> None:
        """Raises Leave if the new state may contain values from the other side of a migration."""
        count = migration_count_of(now.value)
        past_counts = [migration_count_of(state.value) for state in states if state is not None]
        if states[0] is None:  # the space is new, so its first step takes the place of `before`
            past_counts += [migration_count_of(state) for state in history.first_step_values()]
        if not migration_counts_differ(count, *past_counts):
            return
        sets_count = migration_counts_differ(count, decode_migration_count(new))
        if not sets_count and not self.options.across_migrations:
            raise Leave(
                "migrations_applied has changed since, so the old values may not fit (--across-migrations repairs it, "
                "if the script converts them or does not use them)"
            )
        self.caveats.across_migration.add(history.space)


async def _repair_as_json(
    runner: ScriptRunner, history: SpaceHistory, states: list[SavedState | None], now: SavedState
) -> Memento | None:
    for state in filter(None, dict.fromkeys([now, *states])):
        state.check_fits_json()
    input_pieces = partial(history.input_pieces, states, now)
    response = await runner(history.space, input_pieces())
    try:
        value = restore_types(response, [now, *states], input_pieces)
    except msgspec.DecodeError as error:
        raise RepairFailed(f"{history.space}: the response cannot be saved as JSON: {error}") from None
    return pack_repaired(value, now, states[0])

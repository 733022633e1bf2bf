"""Random programs, compared with a model of the rules for saves in docs/python.md and docs/python-reference.md.

The model knows only the version of the space, the version of each object, and what each handle has done.
"""

import asyncio
import itertools
from dataclasses import dataclass, field
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

import lastgood
from lastgood import Conflict, MissingBase, StaleEpoch
from lastgood.client.saving.saver import decode_content
from tests.unit.sdk.conftest import PATIENT
from tests.unit.sdk.fake_cluster import FakeCluster

pytestmark = pytest.mark.usefixtures("identified_cluster")

ROOM_NAMES = (f"room-{number}" for number in itertools.count())
READS = ["load", "get", "change"]
SAVES = ["save", "save new", "save successor", "save equal copy", "save conversion", "save refreshed"]
ACTIONS = READS + SAVES * 2 + ["put", "reopen", "resync", "foreign put", "rollback"]
# The action, the handle, and the object to use, counted from the newest.
type Step = tuple[str, int, int]
STEPS = st.tuples(st.sampled_from(ACTIONS), st.integers(0, 1), st.sampled_from([0, 0, 0, 1, 2, 3]))
type Outcome = type[Exception] | None


@dataclass
class Converted:
    step: int


@dataclass(frozen=True)
class Version:
    epoch: int
    number: int | None  # None stands for any version without a state


@dataclass(eq=False)
class Known:
    """An object that the client has returned or saved."""

    value: Any
    version: Version
    written_by: Handle | None = None  # the handle that has saved it without ever loading
    refusal_count: int = 0


@dataclass(eq=False)
class Handle:
    room: lastgood.Space
    seen_epoch: int  # the newest epoch in which the handle has loaded, saved or resynchronized
    saw_no_state: bool
    has_loaded: bool = False
    last_save: Version | None = None
    resynced_epoch: int = 0


@dataclass
class Model:
    epoch: int = 1
    number: int = 0
    state: dict[str, int] | None = None
    program_epoch: int | None = None  # the epoch of the program's last load or save, with which a new handle starts
    history: dict[int, dict[str, int] | None] = field(default_factory=lambda: {0: None})

    @property
    def version(self) -> Version:
        return Version(self.epoch, self.number)

    def store(self, state: dict[str, int] | None) -> None:
        self.number += 1
        self.state = self.history[self.number] = state

    def outcomes(self, handle: Handle, base: Version) -> set[Outcome]:
        """Rule 1. After a rollback, a client that already knows of a later save may report that instead."""
        if base.number is None:
            if handle.seen_epoch != self.epoch:
                return {StaleEpoch}
            return {None} if self.state is None else {Conflict}
        if base == self.version:
            return {None}
        if base.epoch == self.epoch:
            return {Conflict}
        has_seen_rollback = handle.seen_epoch > max(base.epoch, handle.resynced_epoch)
        return {StaleEpoch} if has_seen_rollback else {Conflict, StaleEpoch}


def plain(value: Any) -> dict[str, int]:
    return dict(vars(value) if isinstance(value, Converted) else value)


class Program:
    def __init__(self, store: lastgood.Store, cluster: FakeCluster, name: str) -> None:
        self.store, self.cluster, self.name = store, cluster, name
        self.model = Model()
        self.handles: list[Handle] = []
        self.objects: list[Known] = []

    async def open(self) -> Handle:
        model = self.model
        return Handle(await self.store.space(self.name), model.program_epoch or model.epoch, model.state is None)

    def record_sight(self, handle: Handle) -> None:
        handle.seen_epoch = self.model.program_epoch = self.model.epoch
        handle.saw_no_state = self.model.state is None

    async def read(self, action: str, handle: Handle, step: int) -> None:
        model, default = self.model, {"step": -1}
        if action == "get":
            value = await self.store.get(self.name, default=default)
        elif action == "load":
            value = await handle.room.load(default=default)
            self.record_sight(handle)
        else:
            value = await handle.room.change(lambda state: state.update(step=step), default=default)
            model.store({"step": step})
            model.program_epoch = model.epoch
        handle.has_loaded |= action != "get"
        assert value == (model.state or default)
        self.objects.append(Known(value, model.version))

    async def save_without_base(self, handle: Handle, value: Any, known: Known | None) -> None:
        """Rule 2, for a new value or for one of the handle's own constants."""
        if handle.last_save is not None and not handle.has_loaded:
            expected = self.model.outcomes(handle, handle.last_save)
        elif handle.saw_no_state:
            expected = self.model.outcomes(handle, Version(0, None))
        else:
            expected = {MissingBase}
        if await self.attempt(handle, expected, known, lambda: handle.room.save(value), value):
            self.record_overwrite(handle, value, known)

    def record_overwrite(self, handle: Handle, value: Any, known: Known | None) -> None:
        if known is not None:
            self.objects.remove(known)
        self.objects.append(Known(value, self.model.version, None if handle.has_loaded else handle))
        handle.last_save = self.model.version

    async def save_with_base(self, action: str, handle: Handle, base: Known, step: int) -> None:
        changed = {"step": step}
        if action == "save refreshed":
            known = self.objects[0]
            value = known.value
            (vars(value) if isinstance(value, Converted) else value).update(changed)
        elif action == "save conversion":
            known, value = None, changed if isinstance(base.value, Converted) else Converted(step)
        else:
            if action != "save successor":
                (vars(base.value) if isinstance(base.value, Converted) else base.value).update(changed)
            known = base if action == "save" else None
            value = base.value if known else type(base.value)(**changed)
        options = {} if action == "save" else {"base": base.value}
        handle.has_loaded, base.written_by = True, None
        stays_current = type(value) is not type(base.value) or value == base.value
        expected = self.model.outcomes(handle, base.version)
        if await self.attempt(handle, expected, base, lambda: handle.room.save(value, **options), value):
            if known is not None:
                self.objects.remove(known)
            self.objects.append(Known(value, self.model.version))
            if stays_current:
                base.version = self.model.version

    async def attempt(self, handle: Handle, expected: set[Outcome], known: Known | None, call: Any, value: Any) -> bool:
        outcome: Outcome = None
        try:
            await call()
        except (Conflict, StaleEpoch, MissingBase) as error:
            outcome = type(error)
        if known is not None and None not in expected:
            known.refusal_count += 1
            expected = expected | ({MissingBase} if known.refusal_count >= 3 else set())
        assert outcome in expected
        if outcome is None:
            self.model.store(plain(value))
            self.record_sight(handle)
        return outcome is None

    async def run_step(self, step: int, action: str, handle_index: int, age: int) -> None:
        model, handle = self.model, self.handles[handle_index]
        known = self.objects[-1 - age] if age < len(self.objects) else None
        if action in READS:
            await self.read(action, handle, step)
        elif action in SAVES and (known is None or action == "save new"):
            await self.save_without_base(handle, {"step": step}, None)
        elif action == "save" and known.written_by is handle and not handle.has_loaded:
            await self.save_without_base(handle, known.value, known)
        elif action in SAVES:
            await self.save_with_base(action, handle, known, step)
        elif action == "put":
            value, expected = {"step": step}, {None if handle.seen_epoch == model.epoch else StaleEpoch}
            if await self.attempt(handle, expected, None, lambda: handle.room.put(value), value):
                self.record_overwrite(handle, value, None)
        elif action == "reopen":
            self.handles[handle_index] = await self.open()
        elif action == "resync":
            await handle.room.resync()
            self.record_sight(handle)
            handle.resynced_epoch = model.epoch
            if handle.last_save != model.version:
                handle.last_save = None
                for other in self.objects:
                    other.written_by = None if other.written_by is handle else other.written_by
        elif action == "foreign put":
            await self.store.put(self.name, {"step": step})
            model.store({"step": step})
        else:
            target = min(age, model.number)
            self.cluster.op_postRollback(self.name, lvc=target)
            model.epoch += 1
            model.store(model.history[target])
        assert self.cluster.spaces[self.name].lvc == model.number
        assert decode_content(self.cluster.spaces[self.name].content, None, None) == model.state


@given(steps=st.lists(STEPS, min_size=15, max_size=40))
@settings(max_examples=150, suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow])
def test_random_program_follows_the_rules(url: str, cluster: FakeCluster, steps: list[Step]) -> None:
    async def run() -> None:
        async with lastgood.connect(url, timing=PATIENT) as store:
            program = Program(store, cluster, (await store.space(next(ROOM_NAMES), create=True)).name)
            program.handles = [await program.open() for _ in range(2)]
            for number, step in enumerate(steps):
                await program.run_step(number, *step)

    asyncio.run(run())

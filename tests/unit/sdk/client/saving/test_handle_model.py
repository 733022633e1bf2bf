"""Random programs of tasks and threads, compared with a model of the rules for handles in docs/python.md."""

import asyncio
import itertools
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

import lastgood
from tests.unit.sdk.conftest import PATIENT
from tests.unit.sdk.fake_cluster import FakeCluster

ROOM_NAMES = (f"room-{number}" for number in itertools.count())
ACTIONS = ["load", "save object", "save copy", "retry"] * 2 + ["load in a subtask", "end", "foreign save", "rollback"]
# The action, the caller, the handle, and which of the loaded objects to save, counted from the newest.
type Step = tuple[str, int, int, int]
STEPS = st.tuples(st.sampled_from(ACTIONS), st.integers(0, 2), st.sampled_from([0, 0, 0, 1]), st.integers(0, 2))

# ---------------------------------------------------------------- The model


@dataclass(eq=False)
class Original:
    """A loaded object, or a state that was saved without a load."""

    version: int
    refreshed_by: set[object] | None = None  # if it was not loaded at `version`, the callers that may have refreshed it
    relatives: set[Original] = field(default_factory=set)  # those for which one load or save may have counted

    def relate(self, other: Original) -> None:
        relatives = self.relatives | other.relatives | {self, other}
        for relative in relatives:
            relative.relatives = relatives

    def may_have(self, version: int) -> bool:
        return any(relative.version == version for relative in self.relatives | {self})


@dataclass(eq=False)
class ModelHandle:
    version: int
    originals: set[Original] = field(default_factory=set)
    last_used: dict[object, Original] = field(default_factory=dict)  # by caller


class Model:
    """Rule 4 makes one load count for several values. Whether they then outdate each other is left open."""

    def __init__(self, version: int) -> None:
        self.version = version
        self.handles = [ModelHandle(version), ModelHandle(version)]
        self.refused: dict[object, Original] = {}  # by caller

    def load(self, caller: object, handle: ModelHandle, parent: object = None) -> Original:
        loaded = Original(self.version)
        if refused := self.refused.pop(parent or caller, None):  # rule 4
            refused.relate(loaded)
            if refused.version != self.version:
                refused.version, refused.refreshed_by = self.version, set()
            if refused.refreshed_by is not None:
                refused.refreshed_by.add(caller)
        handle.version, handle.last_used[caller] = self.version, loaded
        handle.originals.add(loaded)
        return loaded

    def original_of_a_copy(self, caller: object, handle: ModelHandle) -> Original:
        if caller in handle.last_used:  # rule 2
            return handle.last_used[caller]
        latest = [original for original in handle.originals if original.may_have(handle.version)]  # rule 3
        if len(latest) == 1 and not latest[0].relatives:
            return latest[0]
        unknown = Original(handle.version)
        for original in latest:
            unknown.relate(original)
        handle.originals.add(unknown)
        return unknown

    def outcomes(self, caller: object, handle: ModelHandle, original: Original, *, is_copy: bool) -> set[bool]:
        """Returns whether a save must succeed, must be refused, or may do either."""
        if handle.version != self.version or not original.may_have(self.version):  # rule 1
            return {False}
        is_refreshed = is_copy or original.refreshed_by is None or caller in original.refreshed_by
        return {True} if original.version == self.version and is_refreshed else {True, False}

    def record_save(self, caller: object, handle: ModelHandle, original: Original, *, is_copy: bool) -> None:
        if not is_copy:
            original.refreshed_by = None
        elif original.version != self.version:
            original.refreshed_by = set()
        original.version = handle.version = self.version = self.version + 1
        handle.last_used[caller] = original
        handle.originals.add(original)


# ---------------------------------------------------------------- The program


class Task:
    """Runs each call in the same asyncio task."""

    def __init__(self) -> None:
        self._calls = asyncio.Queue[tuple[Callable[[], Awaitable[Any]], asyncio.Future[Any]]]()
        self._task = asyncio.create_task(self._serve())

    async def _serve(self) -> None:
        while True:
            call, result = await self._calls.get()
            try:
                result.set_result(await call())
            except Exception as error:
                result.set_exception(error)

    async def run(self, call: Callable[[], Any]) -> Any:
        result = asyncio.get_running_loop().create_future()
        self._calls.put_nowait((call, result))
        return await result

    def end(self) -> None:
        self._task.cancel()


class Thread:
    def __init__(self) -> None:
        self._pool = ThreadPoolExecutor(1)

    async def run(self, call: Callable[[], Any]) -> Any:
        return await asyncio.wrap_future(self._pool.submit(call))

    def end(self) -> None:
        self._pool.shutdown()


async def load_in_a_subtask(room: lastgood.Space) -> Any:
    async def load() -> Any:
        return await room.load()

    return await asyncio.create_task(load())


def expand_retries(steps: list[Step]) -> Iterator[Step]:
    """Single steps would rarely form the sequence of rule 4."""
    for action, caller_index, handle_index, age in steps:
        if action == "retry":
            yield "save object", caller_index, handle_index, age
            yield "load", caller_index, handle_index, 0
            yield "save object", caller_index, handle_index, age + 1
        else:
            yield action, caller_index, handle_index, age


async def run_program(steps: list[Step], handles: list[Any], kind: type[Task | Thread], cluster: FakeCluster) -> None:
    space = cluster.spaces[handles[0].name]
    model = Model(space.lvc)
    callers = [kind() for _ in range(3)]
    objects: list[tuple[dict[str, int], Original]] = []
    stored_by_version = {space.lvc: {"step": -1}}
    try:
        for number, (action, caller_index, handle_index, age) in enumerate(expand_retries(steps)):
            caller, room, handle = callers[caller_index], handles[handle_index], model.handles[handle_index]
            stored = stored_by_version[model.version]
            if action == "end":
                caller.end()
                callers[caller_index] = kind()
            elif action == "foreign save":
                cluster.op_postTx(space.name, size=len(space.content))
                model.version += 1
            elif action == "rollback":
                cluster.op_postRollback(space.name, lvc=1)
                model.version += 1
                stored = stored_by_version[1]
            elif action == "load in a subtask" and kind is Task:
                state = await caller.run(lambda room=room: load_in_a_subtask(room))
                objects.append((state, model.load(object(), handle, parent=caller)))
                assert state == stored
            elif action.startswith("load"):
                state = await caller.run(room.load)
                objects.append((state, model.load(caller, handle)))
                assert state == stored
            else:
                is_copy = action == "save copy" or age >= len(objects)
                state, original = ({}, model.original_of_a_copy(caller, handle)) if is_copy else objects[-1 - age]
                state["step"] = number
                try:
                    await caller.run(lambda room=room, state=state: room.save(state))
                    is_saved = True
                except lastgood.Conflict, lastgood.StaleEpoch:
                    is_saved = False
                assert is_saved in model.outcomes(caller, handle, original, is_copy=is_copy), f"step {number}"
                if is_saved:
                    model.record_save(caller, handle, original, is_copy=is_copy)
                    stored = dict(state)
                else:
                    model.refused[caller] = original
            assert space.lvc == model.version
            stored_by_version[model.version] = stored
    finally:
        for caller in callers:
            caller.end()


@pytest.mark.parametrize("kind", [Task, pytest.param(Thread, marks=pytest.mark.slow)])
@given(steps=st.lists(STEPS, min_size=15, max_size=30))
@settings(max_examples=100, suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow])
def test_random_program_follows_the_rules(
    url: str, cluster: FakeCluster, kind: type[Task | Thread], steps: list[Step]
) -> None:
    async def run() -> None:
        name = next(ROOM_NAMES)
        async with lastgood.connect(url, timing=PATIENT) as store:
            await (await store.space(name, create=True)).save({"step": -1})
            if kind is Task:
                await run_program(steps, [await store.space(name) for _ in range(2)], kind, cluster)
            else:
                with lastgood.sync.connect(url, timing=PATIENT) as sync_store:
                    await run_program(steps, [sync_store.space(name) for _ in range(2)], kind, cluster)

    asyncio.run(run())

"""Model test: every declared step has been applied exactly once to every state that a tick sees.

The model also predicts which starts, swaps and saves must be refused, so a host cannot pass by refusing everything.
"""

import asyncio
import json
import random
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import cache
from typing import Any, Final

import pytest

import lastgood
from lastgood import hotswap
from lastgood.client import updates
from lastgood.encoding.layout import small
from lastgood.encoding.layout.placing import decode_layout
from lastgood.hotswap import migrations, swap
from lastgood.hotswap.lineage import Lineage
from tests.tiers import slow_after
from tests.unit.sdk.fake_node import FakeNode
from tests.unit.sdk.hotswap.hosts import NEVER_S, limits
from tests.unit.sdk.hotswap.model_cluster import Cluster

FIELD: Final = "migrations_applied"
EVENTS: Final = 20
STEPS_MAX: Final = 5
NAMES: Final = ("v1", "v9", "v1-hotfix", "f3a9c1")
RULES: Final = """
import dataclasses, lastgood
from lastgood import hotswap

STEPS = {steps}
IS_STRICT = {is_strict}
HAS_FIELD = bool(STEPS) or IS_STRICT
FIELDS = [("gold", int), ("steps", list[int])] + [("migrations_applied", int, 0)] * HAS_FIELD
Game = dataclasses.make_dataclass("Game", FIELDS)
CODEC = lastgood.StructCodec(Game, version=STEPS + 1) if {is_typed} else None
fields = vars if CODEC else lambda state: state

def step(number):
    def run(state):
        state["steps"].append(number)
        return state
    return run

MIGRATIONS = hotswap.Migrations(map(step, range(STEPS)), strict=IS_STRICT) if HAS_FIELD else ["an unrelated use"]

def new_state():
    return (Game if CODEC else dict)(gold=0, steps=list(range(STEPS)))

def invariant(state):
    return fields(state)["gold"] >= 0

def tick(state, seen):
    seen.append((STEPS, list(fields(state)["steps"])))
    fields(state)["gold"] += -10**6 if {is_faulty} else 1

def corrupt(state):
    fields(state)["gold"] = -1
"""
Build = Callable[[int, str, bool, bool, bool], hotswap.Code]


@pytest.fixture(scope="module")
def build(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Build]:
    directory, loaded = tmp_path_factory.mktemp("rules"), []

    @cache
    def load(steps: int, name: str, is_typed: bool, is_faulty: bool, is_strict: bool) -> hotswap.Code:
        path = directory / f"rules_{len(loaded)}.py"
        path.write_text(RULES.format(steps=steps, is_typed=is_typed, is_faulty=is_faulty, is_strict=is_strict))
        loaded.append(hotswap.load(path, version=name))
        return loaded[-1]

    yield load
    for code in loaded:
        code.unload()


class Model:
    def __init__(self, seed: int, build: Build) -> None:
        self.random, self.build, self.is_typed = random.Random(seed), build, bool(seed % 2)
        self.is_strict = seed % 4 >= 2
        self.cluster = Cluster()
        self.other_tasks = asyncio.all_tasks()
        self.host: Any = None
        self.snapshots: list[int] = []
        self.undo_snapshot: int | None = None
        self.hosted: dict[tuple[str, bytes], int] = {}

    @property
    def content(self) -> bytes:
        return self.cluster.spaces["room"].content

    @property
    def lineage(self) -> Lineage:
        return Lineage.from_bytes(decode_layout(self.content).note)

    @property
    def saved_steps(self) -> int:
        return len(self.cluster.saved()["steps"]) if self.content else 0

    @property
    def running_steps(self) -> int:
        return self.host._game.code.module.STEPS

    def is_runnable(self, steps: int) -> bool:
        needs_field = self.saved_steps or (self.is_strict and self.content)
        is_dropped = needs_field and FIELD not in self.cluster.saved()
        return not is_dropped and self.saved_steps <= steps

    def some_rules(self, *, is_faulty: bool = False) -> hotswap.Code:
        steps = min(STEPS_MAX, max(0, self.saved_steps + self.random.choice([-2, -1, 0, 0, 1, 1, 2])))
        return self.build(steps, self.random.choice(NAMES), self.is_typed, is_faulty, self.is_strict)

    def note_hosted(self, code: hotswap.Code) -> None:
        self.hosted[code.version, code._identity.sources] = code.module.STEPS

    async def connect(self) -> None:
        self.node = FakeNode(self.cluster, 0)
        await self.node.start()
        self.cluster.urls = [self.node.url]
        self.store = await lastgood.connect(self.node.url).__aenter__()
        self.room = await self.store.space("room", create=True)

    async def disconnect(self) -> None:
        """Ends the process. Nothing that its tasks send while they are cancelled reaches the cluster."""
        self.cluster.away = True
        with suppress(lastgood.LastgoodError):
            await self.store.close()
        await self.node.stop()
        while tasks := asyncio.all_tasks() - self.other_tasks:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
        updates._WINDOWS.clear()
        self.cluster.away, self.host = False, None
        self.cluster.lose_holder(self.store.holder)

    async def tick(self) -> None:
        seen: list[tuple[int, list[int]]] = []
        await self.host.tick(seen)
        assert seen
        for known, applied in seen:
            assert applied == list(range(known)), "each step is applied exactly once"

    async def follow(self, steps: int | None = None, *, is_unchanged: bool = False) -> None:
        """Lets a running host notice another client's write. `steps`: those of the rules that must run afterward."""
        if self.host is None:
            return
        content = self.content
        surviving_state = self.host._game.code.module.fields(self.host.state) if is_unchanged else self.cluster.saved()
        gold = surviving_state["gold"]
        is_runnable = self.is_runnable(self.running_steps if steps is None else steps)
        try:
            await self.host._room_sync.save()
        except lastgood.Incompatible:
            assert not is_runnable
            await self.tick()
            with pytest.raises(lastgood.Incompatible):
                await self.host._room_sync.save()
            assert self.content == content
            await self.kill()
        else:
            assert self.host._game.code.module.fields(self.host.state)["gold"] == gold

    async def write(self, state: dict[str, Any]) -> None:
        is_unchanged = state == self.cluster.saved()
        content = self.cluster.content_of(state)
        self.cluster.op_postTx("room", writes=[{"offset": 0, "data": content}], size=len(content))
        await self.follow(is_unchanged=is_unchanged)

    # ------------------------------------------------------------ events

    async def start(self) -> None:
        code, content = self.some_rules(), self.content
        host = hotswap.Host(code, room=self.room, limits=limits(probation_ticks=2), save_every_s=NEVER_S)
        try:
            self.host = await host.__aenter__()
        except lastgood.Incompatible:
            assert not self.is_runnable(code.module.STEPS) and self.content == content
        self.hosted = {}
        self.note_hosted(code)

    async def kill(self) -> None:
        await self.disconnect()
        await self.connect()

    async def close(self) -> None:
        await self.host.close()
        assert self.saved_steps == self.running_steps
        self.host = None

    async def save(self) -> None:
        await self.host._room_sync.save()
        assert self.cluster.saved().get(FIELD, 0) == self.saved_steps == self.running_steps

    async def swap(self) -> None:
        is_faulty, is_killed = self.random.random() < 0.25, self.random.random() < 0.15
        code, steps = self.some_rules(is_faulty=is_faulty), self.running_steps
        swapping = asyncio.ensure_future(self.host.swap(code))
        while not swapping.done():
            await self.tick()
            if is_killed and self.host.phase is hotswap.Phase.PROBATION:
                await self.kill()
                return
            await asyncio.wait({swapping}, timeout=0.001)
        outcome = await swapping
        assert outcome.live == (not is_faulty and steps <= code.module.STEPS), outcome.trace
        if outcome.live:
            self.note_hosted(code)

    async def take_back(self) -> None:
        if self.host.way_back is not None:
            await self.host.take_back()

    async def violate_invariant(self) -> None:
        await self.host.call("corrupt")
        await self.host._room_sync.save()

    async def roll_back(self, snapshot: int | None = None) -> None:
        done = self.cluster.op_postRollback("room", snapshot or self.random.choice(self.snapshots))
        self.undo_snapshot = done["left_snapshot"]
        await self.follow(self.hosted.get((self.lineage.last_run, self.lineage.sources)))

    async def undo(self) -> None:
        await self.roll_back(self.undo_snapshot)

    async def edit(self) -> None:
        await self.write(self.cluster.saved() | {"gold": self.random.randrange(1000)})

    async def apply_in_back_end(self) -> None:
        rules = self.some_rules().module
        if rules.STEPS and self.is_runnable(rules.STEPS):
            await self.write(rules.MIGRATIONS.apply(self.cluster.saved()))

    async def restore_with_number(self) -> None:
        count = self.random.randint(0, self.saved_steps)
        await self.write(self.cluster.saved() | {"steps": list(range(count)), FIELD: count})

    async def drop_field(self) -> None:
        # Without `strict`, the loss is undetectable if only back ends have ever saved the field.
        if self.is_strict or (self.saved_steps and self.lineage.had_migration_count):
            await self.write({key: value for key, value in self.cluster.saved().items() if key != FIELD})

    async def run(self) -> None:
        by_others = [self.roll_back, self.undo, self.edit, self.apply_in_back_end]
        by_others += [self.restore_with_number, self.drop_field]
        by_host = [self.swap] * 5 + [self.save, self.take_back, self.violate_invariant, self.kill, self.close]
        await self.connect()
        try:
            await self.start()
            for _ in range(EVENTS):
                self.snapshots.append(self.cluster.op_createSnapshot("room")[1]["id"])
                await self.random.choice(by_others + (by_host if self.host else [self.start] * 8))()
                if self.host is not None:
                    await self.tick()
        finally:
            await self.disconnect()


@pytest.mark.parametrize("seed", slow_after(4, range(500)))
async def test_each_step_is_applied_exactly_once(seed: int, build: Build) -> None:
    await Model(seed, build).run()


FAULTS: Final = {
    "run_steps": lambda steps, data, count: migrations.run_steps(steps, data, 0),
    "check_migration_count": lambda count, steps, reader, lineage: migrations.check_migration_count(
        count, steps, reader, Lineage()
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("function", FAULTS)
async def test_model_detects_a_planted_fault(function: str, build: Build, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(swap, function, FAULTS[function])
    with pytest.raises(AssertionError, match="exactly once"):
        for seed in range(50):
            await Model(seed, build).run()


@dataclass
class Farm:
    """The class of a back end that does not declare the field."""

    gold: int
    steps: list[int]


class BackEndModel:
    """Back ends of several versions share a room that has no host, and so no lineage, with writers of every kind."""

    def __init__(self, seed: int, cluster: Cluster, store: lastgood.Store, *, is_strict: bool = True) -> None:
        self.random = random.Random(seed)
        self.cluster = cluster
        self.store = store
        self.is_strict = is_strict
        self.snapshots: list[int] = []

    @property
    def stored(self) -> dict[str, Any] | None:
        return self.cluster.saved() if self.cluster.spaces["room"].content else None

    def some_state(self) -> dict[str, Any]:
        count = self.random.randint(0, STEPS_MAX)
        state = {"gold": self.random.randrange(1000), "steps": list(range(count))}
        return state | {FIELD: count} if self.random.random() < 0.6 else state

    async def change(self) -> None:
        count = self.random.randint(0, STEPS_MAX)
        steps = [lambda state, number=number: state | {"steps": [*state["steps"], number]} for number in range(count)]
        apply = hotswap.Migrations(steps, strict=self.is_strict).apply
        default = self.some_state()
        before = self.stored
        is_runnable = (before or default).get(FIELD, count + 1) <= count
        try:
            await (await self.store.space("room")).change(apply, default=default)
        except lastgood.Incompatible:
            assert not is_runnable and self.stored == before
        else:
            assert self.cluster.saved()["steps"] == list(range(count)), "each step is applied exactly once"

    async def typed_load_and_save(self) -> None:
        room = await self.store.space("room")
        before = self.stored
        await room.save(await room.load(Farm, default=Farm(0, [])))
        assert before is None or self.stored == before

    async def typed_change(self) -> None:
        if (before := self.stored) is not None:
            await (await self.store.space("room")).change(lambda farm: setattr(farm, "gold", 7), Farm)
            assert self.stored == before | {"gold": 7}

    async def typed_put(self) -> None:
        room = await self.store.space("room")
        await room.resync()
        await room.put(Farm(0, self.some_state()["steps"]))

    async def put(self) -> None:
        await self.store.put("room", self.some_state())

    async def save_over_http(self) -> None:
        content = small.content_from_json(json.dumps(self.some_state()).encode())
        self.cluster.op_postTx("room", writes=[{"offset": 0, "data": content}], size=len(content))

    async def roll_back(self) -> None:
        empty_snapshot = self.snapshots[0]
        self.cluster.op_postRollback("room", self.random.choice([empty_snapshot, self.random.choice(self.snapshots)]))

    async def run(self) -> None:
        await self.store.space("room", create=True)
        events = [self.change] * 5 + [self.typed_load_and_save, self.typed_change, self.typed_put]
        events += [self.put, self.save_over_http, self.roll_back]
        for _ in range(3 * EVENTS):
            self.snapshots.append(self.cluster.op_createSnapshot("room")[1]["id"])
            await self.random.choice(events)()


@pytest.fixture
def cluster() -> Cluster:
    return Cluster()


@pytest.mark.parametrize("seed", slow_after(3, range(100)))
async def test_strict_back_ends_apply_each_step_exactly_once(
    seed: int, cluster: Cluster, store: lastgood.Store
) -> None:
    await BackEndModel(seed, cluster, store).run()


async def test_back_end_model_detects_repeated_steps_without_strict(cluster: Cluster, store: lastgood.Store) -> None:
    with pytest.raises(AssertionError, match="exactly once"):
        await BackEndModel(0, cluster, store, is_strict=False).run()

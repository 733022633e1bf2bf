"""The rules for saves, as a table of programs and their outcomes.

A change to these rules easily breaks a correct program. Each program that would lose a write is therefore listed next
to the most similar correct ones. Add to the table before you change a rule.
"""

import asyncio
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from typing import Any

import pytest

import lastgood
from tests.unit.sdk.conftest import PATIENT
from tests.unit.sdk.fake_cluster import FakeCluster
from tests.unit.sdk.fake_node import FakeNode
from tests.unit.sdk.unreliable_space import Doubtful

SAVED, CONFLICT, STALE, MISSING_BASE = "saved", "Conflict", "StaleEpoch", "MissingBase"
REFUSALS = lastgood.Conflict, lastgood.StaleEpoch, lastgood.MissingBase


def with_order(state: dict[str, Any], name: str) -> dict[str, Any]:
    state["orders"].append(name)
    return state


# ---------------------------------------------------------------- Requests in threads


def overlapping_requests(room: lastgood.sync.Space) -> None:
    first, second = room.load(), room.load()
    room.save(with_order(first, "ann"))
    room.save(with_order(second, "bob"))


def request_that_outlasts_a_rollback(room: lastgood.sync.Space) -> None:
    room.save(with_order(room.load(), "bad"))
    state = room.load()
    room.rollback(lvc=1)
    room.load()
    room.save(with_order(state, "bob"))


def consecutive_requests(room: lastgood.sync.Space) -> None:
    for name in ("ann", "bob"):
        room.save(with_order(room.load(), name))


def request_that_overlaps_a_reader(room: lastgood.sync.Space) -> None:
    state = room.load()
    for name in ("ann", "bob"):
        room.load()
        room.save(with_order(state, name))


def saves_of_copies(room: lastgood.sync.Space) -> None:
    state = room.load()
    for name in ("ann", "bob"):
        room.save(dict(with_order(state, name)), base=state)


def request_that_overlaps_another_thread(room: lastgood.sync.Space) -> None:
    state = room.load()
    with ThreadPoolExecutor(1) as pool:
        pool.submit(lambda: room.save(with_order(room.load(), "ann"))).result()
    room.save(with_order(state, "bob"))


def copy_that_overlaps_another_thread(room: lastgood.sync.Space) -> None:
    state = room.load()
    with ThreadPoolExecutor(1) as pool:
        pool.submit(lambda: room.save(with_order(room.load(), "ann"))).result()
    room.save(dict(with_order(state, "bob")), base=state)


def helper_thread_saves_a_copy(room: lastgood.sync.Space) -> None:
    state = with_order(room.load(), "ann")
    room.save(state)
    for _ in range(2):
        with ThreadPoolExecutor(1) as pool:
            pool.submit(room.save, dict(state), base=state).result()
    room.save(with_order(state, "bob"))


def requests_that_load_only_after_a_conflict(room: lastgood.sync.Space) -> None:
    """Makes the same calls as an autosave that forgets its next base, which therefore cannot get MissingBase."""
    state = room.load()
    for name in ("ann", "bob", "eve", "joe", "kim"):
        try:
            room.save({"orders": [*state["orders"], name]}, base=state)
        except lastgood.Conflict:
            state = room.load()
            room.save({"orders": [*state["orders"], name]}, base=state)


def copy_without_a_base(room: lastgood.sync.Space) -> None:
    room.save(dict(with_order(room.load(), "ann")))


def refresh(room: lastgood.sync.Space, *, names_its_base: bool) -> None:
    state = room.load()
    room.change(lambda stored: with_order(stored, "ann"))
    with pytest.raises(lastgood.Conflict):
        room.save(state)
    state.update(fresh := room.load())
    room.save(with_order(state, "bob"), base=fresh if names_its_base else state)


def write_after_resync(room: lastgood.sync.Space, *, overwrites: bool) -> None:
    state = room.load()
    room.change(lambda stored: with_order(stored, "ann"))
    room.resync()
    (room.put if overwrites else room.save)(with_order(state, "bob"))


def save_of_a_past_state(room: lastgood.sync.Space) -> None:
    room.save(with_order(room.load(), "ann"))
    room.save(with_order(room.load(at="lvc:1"), "bob"))


THREAD_PROGRAMS = [
    # the program, the outcome of its last save, and the stored orders
    (overlapping_requests, CONFLICT, ["ann"]),
    (request_that_outlasts_a_rollback, STALE, []),
    (consecutive_requests, SAVED, ["ann", "bob"]),
    (request_that_overlaps_a_reader, SAVED, ["ann", "bob"]),
    (saves_of_copies, SAVED, ["ann", "bob"]),
    (request_that_overlaps_another_thread, CONFLICT, ["ann"]),
    (copy_that_overlaps_another_thread, CONFLICT, ["ann"]),
    (helper_thread_saves_a_copy, SAVED, ["ann", "bob"]),
    (requests_that_load_only_after_a_conflict, SAVED, ["ann", "bob", "eve", "joe", "kim"]),
    (copy_without_a_base, MISSING_BASE, []),
    (partial(refresh, names_its_base=True), SAVED, ["ann", "bob"]),
    (partial(refresh, names_its_base=False), CONFLICT, ["ann"]),
    (partial(write_after_resync, overwrites=True), SAVED, ["bob"]),
    (partial(write_after_resync, overwrites=False), CONFLICT, ["ann"]),
    (save_of_a_past_state, MISSING_BASE, ["ann"]),
]


@pytest.mark.parametrize(("program", "expected", "orders"), THREAD_PROGRAMS)
def test_program_with_the_blocking_client(url, program, expected, orders) -> None:
    with lastgood.sync.connect(url, timing=PATIENT) as store:
        room = store.space("room", create=True)
        room.save({"orders": []})
        try:
            program(room)
            outcome = SAVED
        except REFUSALS as refusal:
            outcome = type(refusal).__name__
        assert (outcome, room.load()["orders"]) == (expected, orders)


# ---------------------------------------------------------------- Saves with an unknown outcome


class Table:
    """A handle whose saves can be cancelled while the cluster holds them back."""

    def __init__(self, room: lastgood.Space, cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> None:
        self.room = room
        self.load = room.load
        self.save = room.save
        self._cluster = cluster
        self._monkeypatch = monkeypatch

    async def cancel_save(self, state: Any, *, load_waits_s: float = 0, **options: Any) -> None:
        """By default, the save stays in flight for longer than a load waits."""
        self._monkeypatch.setattr("lastgood.client.saving.loaded_states.CANCELLED_WRITE_WAIT_S", load_waits_s)
        self._cluster.writes_to_hold = 1
        save = asyncio.ensure_future(self.room.save(state, **options))
        while self._cluster.writes_to_hold and not save.done():
            await asyncio.sleep(0.001)
        save.cancel()
        with pytest.raises(asyncio.CancelledError):
            await save

    async def commit(self, position: int = 0) -> None:
        await self._cluster.held_writes.pop(position)()

    async def load_during(self, event: Callable[[], Awaitable[None]]) -> Any:
        """Loads in another task. The event happens once the cluster has served a read for that load."""
        self._cluster.messages.clear()
        load = asyncio.create_task(self.room.load())
        while not self._cluster.messages:
            await asyncio.sleep(0.001)
        await event()
        return await load


async def load_misses_the_save(table: Table) -> None:
    await table.cancel_save(with_order(await table.load(), "ann"))
    state = await asyncio.create_task(table.load())
    await table.commit()
    await table.save(with_order(state, "bob"))


async def load_misses_a_save_that_timed_out(table: Table) -> None:
    space = table.room._state_saver.memory._space = Doubtful(table.room, tx=["late"])
    with pytest.raises(lastgood.UnknownOutcome):
        await table.save({"orders": ["ann"]})
    state = await table.load()
    await space.late.pop()()
    await table.save(with_order(state, "bob"))


async def load_misses_a_save_that_is_lost(table: Table) -> None:
    await table.cancel_save(with_order(await table.load(), "ann"))
    await table.save(with_order(await table.load(), "bob"))
    await table.commit()


async def later_load_finds_the_save(table: Table) -> None:
    await table.cancel_save({"orders": ["ann"]})
    state = await table.load()
    await table.commit()
    await table.load()
    await table.save(with_order(state, "bob"))


async def refused_object_is_saved_again(table: Table) -> None:
    await table.cancel_save({"orders": ["ann"]})
    state = with_order(await table.load(), "bob")
    await table.commit()
    with suppress(lastgood.Conflict):
        await table.save(state)
    await table.save(state)


async def refused_object_is_refreshed(table: Table) -> None:
    await table.cancel_save({"orders": ["ann"]})
    state = await table.load()
    await table.commit()
    with suppress(lastgood.Conflict):
        await table.save(state)
    state.update(fresh := await table.load())
    await table.save(with_order(state, "bob"), base=fresh)


async def two_saves_are_cancelled(table: Table, committed_position: int) -> None:
    await table.cancel_save(with_order(await table.load(), "ann"))
    state = with_order(await table.load(), "bob")
    await table.cancel_save(state)
    await table.commit(committed_position)
    await table.save(state)


async def copy_of_a_load_that_missed_the_save(table: Table) -> None:
    await table.cancel_save({"orders": ["ann"]})
    state = await table.load()
    await table.commit()
    await table.save(dict(with_order(state, "bob")), base=state)


async def load_waits_for_the_save(table: Table) -> None:
    await table.cancel_save(with_order(await table.load(), "ann"), load_waits_s=600)
    await table.save(with_order(await table.load_during(table.commit), "bob"))


async def load_waits_for_a_refused_save(table: Table) -> None:
    async def refuse() -> None:
        table._cluster.refuse = ["rate_limited"]  # would be retried, had the save not been cancelled
        await table.commit()

    await table.cancel_save(with_order(await table.load(), "ann"), load_waits_s=600)
    await table.save(with_order(await table.load_during(refuse), "bob"))


async def load_waits_for_a_save_whose_connection_broke(table: Table) -> None:
    await table.cancel_save(with_order(await table.load(), "ann"), load_waits_s=600)
    table._cluster.drop_before = 1
    await table.room.info()
    await table.save(with_order(await table.load_during(table.commit), "bob"))


async def save_is_cancelled_before_it_is_sent(table: Table) -> None:
    table._monkeypatch.setattr("lastgood.client.saving.loaded_states.CANCELLED_WRITE_WAIT_S", 600)
    save = asyncio.ensure_future(table.save({"orders": ["ann"]}))
    await asyncio.sleep(0)
    save.cancel()
    await asyncio.wait({save})
    await table.save(with_order(await table.load(), "bob"))


async def autosave(table: Table, reader: str | None = None, snapshot: Callable[[Any], Any] = lambda game: game) -> None:
    game = with_order(await table.load(), "ann")
    await table.cancel_save(snapshot(game), base=game, load_waits_s=600 if reader == "waits" else 0)
    if reader == "waits":
        await table.load_during(table.commit)
    else:
        if reader == "misses":
            await asyncio.create_task(table.load())
        await table.commit()
    await table.save(with_order(game, "bob"))


async def autosave_whose_response_overtakes_a_reader(table: Table) -> None:
    """The reader's first request misses the save, whose response arrives before the reader continues."""
    game = with_order(await table.load(), "ann")
    await table.cancel_save(game, load_waits_s=600)
    ask = table.room._ask

    async def ask_then_commit(request: Any, **options: Any) -> Any:
        response = await ask(request, **options)
        if table._cluster.held_writes:
            await table.commit()
            await ask(request)
        return response

    table.room._ask = ask_then_commit
    await asyncio.create_task(table.load())
    await table.save(with_order(game, "bob"))


async def readers_find_the_copy_of_another_task(table: Table) -> None:
    state = await table.load()
    await asyncio.create_task(table.cancel_save({"orders": ["ann"]}, base=state, load_waits_s=600))
    await table.load_during(table.commit)
    await asyncio.create_task(table.load())
    await table.save(with_order(state, "bob"))


async def owner_checks_on_the_copy_of_its_helper(table: Table) -> None:
    game = with_order(await table.load(), "ann")
    await asyncio.create_task(table.cancel_save(dict(game), base=game, load_waits_s=600))
    table._cluster.messages.clear()

    async def commit_after_the_first_read() -> None:
        while not table._cluster.messages:
            await asyncio.sleep(0.001)
        await table.commit()

    commit = asyncio.create_task(commit_after_the_first_read())
    await table.load()
    await commit
    await table.save(with_order(game, "bob"))


async def shutdown_cancels_the_autosave_of_a_copy(table: Table) -> None:
    game = with_order(await table.load(), "ann")
    await asyncio.create_task(table.cancel_save(dict(game), base=game))
    await table.commit()
    await table.save(with_order(game, "bob"))


async def autosave_while_a_load_waits(table: Table) -> None:
    game = with_order(await table.load(), "ann")
    await table.cancel_save(game, load_waits_s=600)
    await table.load_during(lambda: table.save(with_order(game, "bob")))


async def autosave_after_a_refused_request(table: Table) -> None:
    game = with_order(await table.load(), "ann")
    await table.cancel_save(game)
    state = await table.load()
    await table.commit()

    async def request() -> None:
        with pytest.raises(lastgood.Conflict):
            await table.save(with_order(state, "eve"))

    await asyncio.create_task(request())
    await table.save(with_order(game, "bob"))


async def first_save_of_a_default(table: Table, is_same_object: bool) -> None:
    await table.room.tx(size=0)
    game = with_order(await table.load(default={"orders": []}), "ann")
    await table.cancel_save(game)
    state = await table.load(default=game if is_same_object else {"orders": []})
    await table.commit()
    await table.save(with_order(state, "bob"))


CANCELLATION_PROGRAMS = {
    # the program, the outcome of its last save, and the stored orders
    "load misses the save": (load_misses_the_save, CONFLICT, ["ann"]),
    "load misses a save that timed out": (load_misses_a_save_that_timed_out, CONFLICT, ["ann"]),
    "load misses a save that is lost": (load_misses_a_save_that_is_lost, SAVED, ["bob"]),
    "later load finds the save": (later_load_finds_the_save, CONFLICT, ["ann"]),
    "refused object is saved again": (refused_object_is_saved_again, CONFLICT, ["ann"]),
    "refused object is refreshed": (refused_object_is_refreshed, SAVED, ["ann", "bob"]),
    "earlier of two saves commits": (partial(two_saves_are_cancelled, committed_position=0), CONFLICT, ["ann"]),
    "later of two saves commits": (partial(two_saves_are_cancelled, committed_position=1), SAVED, ["bob"]),
    "copy of a load that missed the save": (copy_of_a_load_that_missed_the_save, CONFLICT, ["ann"]),
    "new default misses the save": (partial(first_save_of_a_default, is_same_object=False), CONFLICT, ["ann"]),
    "saved object is the default": (partial(first_save_of_a_default, is_same_object=True), CONFLICT, ["ann"]),
    "load waits for the save": (load_waits_for_the_save, SAVED, ["ann", "bob"]),
    "load waits for a refused save": (load_waits_for_a_refused_save, SAVED, ["bob"]),
    "load waits after a broken connection": (load_waits_for_a_save_whose_connection_broke, SAVED, ["ann", "bob"]),
    "save is cancelled before it is sent": (save_is_cancelled_before_it_is_sent, SAVED, ["bob"]),
    "autosave": (autosave, SAVED, ["ann", "bob"]),
    "autosave, and a reader misses the save": (partial(autosave, reader="misses"), SAVED, ["ann", "bob"]),
    "autosave, and a reader waits": (partial(autosave, reader="waits"), SAVED, ["ann", "bob"]),
    "autosave of a copy": (partial(autosave, snapshot=dict), SAVED, ["ann", "bob"]),
    "autosave of a copy, and a reader misses": (
        partial(autosave, reader="misses", snapshot=dict),
        SAVED,
        ["ann", "bob"],
    ),
    "autosave of a copy, and a reader waits": (partial(autosave, reader="waits", snapshot=dict), SAVED, ["ann", "bob"]),
    "response overtakes a reader": (autosave_whose_response_overtakes_a_reader, SAVED, ["ann", "bob"]),
    "readers find the copy of another task": (readers_find_the_copy_of_another_task, CONFLICT, ["ann"]),
    "owner checks on the copy of its helper": (owner_checks_on_the_copy_of_its_helper, SAVED, ["ann", "bob"]),
    "shutdown cancels the autosave of a copy": (shutdown_cancels_the_autosave_of_a_copy, SAVED, ["ann", "bob"]),
    "autosave while a load waits": (autosave_while_a_load_waits, SAVED, ["ann", "bob"]),
    "autosave after a refused request": (autosave_after_a_refused_request, SAVED, ["ann", "bob"]),
}


@pytest.mark.parametrize(("program", "expected", "orders"), CANCELLATION_PROGRAMS.values(), ids=CANCELLATION_PROGRAMS)
async def test_program_with_a_cancelled_save(
    nodes: list[FakeNode], cluster, monkeypatch, program, expected, orders
) -> None:
    async with lastgood.connect(nodes[0].url, timing=PATIENT) as store, asyncio.timeout(60):
        room = await store.space("room", create=True)
        await room.save({"orders": []})
        try:
            await program(Table(room, cluster, monkeypatch))
            outcome = SAVED
        except REFUSALS as refusal:
            outcome = type(refusal).__name__
        assert (outcome, (await store.get("room"))["orders"]) == (expected, orders)

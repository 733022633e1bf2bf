"""Programs that define the rules for saves and failed guards, each with its correct outcome."""

import asyncio
from contextlib import asynccontextmanager, suppress
from uuid import uuid4

import lastgood

OUTDATED = (lastgood.StaleEpoch, lastgood.Conflict)
GUARD_WARNING = "this task was started in that block"


async def new_room(store, state=None):
    room = await store.space(f"room-{uuid4().hex}", create=True)
    if state is not None:
        await room.save(state)
    return room


async def stored(room):
    """Reads without telling the SDK that the program has loaded the state."""
    return await room.load(at=f"lvc:{(await room.info()).lvc}")


async def autosave(room, game):
    """The body of the manual's autosave loop. Returns the object with which the game continues."""
    try:
        await room.save(game)
    except OUTDATED:
        return await room.load()
    return game


async def buy(room, item):
    while True:
        state = await room.load()
        state["items"].append(item)
        with suppress(lastgood.Conflict):
            return await room.save(state)


async def outcome_of(call):
    try:
        await call
    except lastgood.LastgoodError as error:
        return type(error).__name__
    return "saved"


@asynccontextmanager
async def failing_guard(store, rooms):
    with suppress(ZeroDivisionError):
        async with store.guard(rooms, label="format-2", deadline_s=600, holder_s=60):
            yield
            raise ZeroDivisionError


async def run_after_failed_guard(store, rooms, body):
    """Starts `body` as a task within a guard, and lets it run once that guard has failed."""
    has_failed = asyncio.Event()

    async def run():
        await has_failed.wait()
        return await body()

    async with failing_guard(store, rooms):
        task = asyncio.create_task(run())
    has_failed.set()
    return await task


# ---------------------------------------------------------------- saves


async def concurrent_donations(room, default, prepare=lambda state: state):
    """Returns how many of the accepted donations are lost."""
    all_loaded = asyncio.Barrier(5)

    async def donate():
        state = await room.load(default=dict(default))
        await all_loaded.wait()
        state["coins"] += 1
        await room.save(prepare(state), base=state)

    outcomes = await asyncio.gather(*(outcome_of(donate()) for _ in range(5)))
    return outcomes.count("saved") - (await stored(room))["coins"]


async def requests_modify_what_they_loaded(store):
    return await concurrent_donations(await new_room(store, {"coins": 0}), {})


async def requests_modify_their_defaults(store):
    return await concurrent_donations(await new_room(store), {"coins": 0})


async def requests_save_copies(store):
    return await concurrent_donations(await new_room(store, {"coins": 0}), {}, prepare=dict)


async def play_with_purchases(room, game):
    for tick in range(9):
        game["tick"] += 1
        game = await autosave(room, game)
        if tick % 3 == 0:
            await asyncio.create_task(buy(room, tick))
    return (await stored(room))["items"]


async def autosave_of_a_loaded_room(store):
    room = await new_room(store, {"tick": 0, "items": []})
    return await play_with_purchases(room, await room.load())


async def autosave_of_a_new_room(store):
    room = await new_room(store)
    return await play_with_purchases(room, await room.load(default={"tick": 0, "items": []}))


async def autosave_of_a_default_that_was_first_saved_unmodified(store):
    room = await new_room(store)
    game = await room.load(default={"tick": 0, "items": []})
    await room.save(game)
    await asyncio.create_task(buy(room, "sword"))
    return await play_with_purchases(room, game)


async def default_that_returns_to_its_initial_value(store):
    room = await new_room(store)
    game = await room.load(default={"tick": 0, "items": []})
    game["tick"] = 1
    await room.save(game)
    await asyncio.create_task(buy(room, "sword"))
    game["tick"] = 0
    return await outcome_of(room.save(game))


async def refused_default_is_saved_again_after_a_load(store):
    room = await new_room(store)
    game = await room.load(default={"items": []})
    game["items"].append("map")
    await room.save(game)
    await asyncio.create_task(buy(room, "sword"))

    async def merge_and_save():
        base = game
        while await outcome_of(room.save(game, base=base)) == "Conflict":
            base = await room.load()
            game["items"] = base["items"] + ["shield"]

    await asyncio.create_task(merge_and_save())
    return (await stored(room))["items"]


async def tasks_share_one_default(store):
    room = await new_room(store)
    game = await room.load(default={"tick": 0})
    for _ in range(3):
        game["tick"] += 1
        await asyncio.create_task(room.save(game))
        await asyncio.create_task(room.load())
    return await stored(room)


async def switch_between_constants(write, room, modes):
    async def switch(mode):
        await write(mode)
        return (await room.store.get(room.name))["open"]

    return [await asyncio.create_task(switch(mode)) for mode in modes * 2]


async def constants_are_saved_in_turn(store):
    room = await new_room(store)
    return await switch_between_constants(room.save, room, [{"open": True}, {"open": False}])


async def constant_that_was_a_default(store):
    room = await new_room(store)
    closed = {"open": False}
    await room.load(default=closed)
    return await switch_between_constants(room.put, room, [{"open": True}, closed])


async def new_handle_for_each_save(store):
    room = await new_room(store, {"gold": 17})
    good = await room.snapshot("good")
    await room.save(game := {"gold": -1})
    await (await store.space(room.name)).rollback(good)
    return await outcome_of((await store.space(room.name)).save(game))


# ---------------------------------------------------------------- failed guards


async def late_save_of_the_guarding_task(store):
    room = await new_room(store, {"gold": 17})
    async with failing_guard(store, [room]):
        await room.save({"gold": -1})
    late_outcome = await outcome_of(room.save({"gold": -1}))
    state = await room.load()
    return late_outcome, state, await outcome_of(room.save(state))


async def migrate(room):
    state = await room.load()
    state["format"] = 2
    await room.save(state)


async def waiting_tasks_of_a_migration(store):
    rooms = [await new_room(store, {"format": 1}) for _ in range(3)]

    async def migrate_all():
        return [await outcome_of(migrate(room)) for room in rooms]

    return await run_after_failed_guard(store, rooms, migrate_all), [(await stored(room))["format"] for room in rooms]


async def waiting_task_that_opens_its_room(store):
    room = await new_room(store, {"format": 1})

    async def open_and_migrate():
        return await outcome_of(migrate(await store.space(room.name)))

    return await run_after_failed_guard(store, [room], open_and_migrate)


async def waiting_task_that_uses_change_or_put(store):
    room = await new_room(store, {"format": 1})

    async def write():
        return [
            await outcome_of(room.change(lambda state: state.update(format=2))),
            await outcome_of(store.put(room.name, {"format": 2})),
            await outcome_of(migrate(room)),
        ]

    return await run_after_failed_guard(store, [room], write)


async def waiting_task_that_retries(store):
    room = await new_room(store, {"format": 1})

    async def migrate_twice():
        return [await outcome_of(migrate(room)) for _ in range(2)]

    return await run_after_failed_guard(store, [room], migrate_twice)


async def play_after_failed_guard(store, start_step):
    room = await new_room(store, {"format": 1, "moves": 0})
    game = await room.load()
    game["format"] = 2

    async def play():
        restored = await start_step(autosave(room, game))
        for _ in range(3):
            restored["moves"] += 1
            restored = await start_step(autosave(room, restored))

    return await outcome_of(run_after_failed_guard(store, [room], play)), await stored(room)


async def autosave_loop_that_the_guard_started(store):
    return await play_after_failed_guard(store, lambda step: step)


async def autosave_loop_with_a_task_for_each_step(store):
    return await play_after_failed_guard(store, asyncio.create_task)


async def task_of_a_guard_that_succeeded(store):
    room = await new_room(store, {"format": 1})
    has_ended = asyncio.Event()

    async def migrate_later():
        await has_ended.wait()
        await migrate(room)

    async with store.guard([room], label="format-2", deadline_s=600, holder_s=60):
        task = asyncio.create_task(migrate_later())
    has_ended.set()
    return await outcome_of(task)


async def task_of_a_failed_guard_saves_another_room(store):
    guarded, other = [await new_room(store, {"format": 1}) for _ in range(2)]
    return await run_after_failed_guard(store, [guarded], lambda: outcome_of(migrate(other)))


# The program, its outcome, and the warning that it causes.
RULES = [
    (requests_modify_what_they_loaded, 0, None),
    (requests_modify_their_defaults, 0, None),
    (requests_save_copies, 0, None),
    (autosave_of_a_loaded_room, [0, 3, 6], None),
    (autosave_of_a_new_room, [0, 3, 6], None),
    (autosave_of_a_default_that_was_first_saved_unmodified, ["sword", 0, 3, 6], None),
    (default_that_returns_to_its_initial_value, "Conflict", None),
    (refused_default_is_saved_again_after_a_load, ["map", "sword", "shield"], None),
    (tasks_share_one_default, {"tick": 3}, None),
    (constants_are_saved_in_turn, [True, False] * 2, None),
    (constant_that_was_a_default, [True, False] * 2, None),
    (new_handle_for_each_save, "StaleEpoch", None),
    (late_save_of_the_guarding_task, ("StaleEpoch", {"gold": 17}, "saved"), None),
    (waiting_tasks_of_a_migration, (["UpdateRolledBack"] * 3, [1] * 3), GUARD_WARNING),
    (waiting_task_that_opens_its_room, "UpdateRolledBack", GUARD_WARNING),
    (waiting_task_that_uses_change_or_put, ["UpdateRolledBack"] * 3, GUARD_WARNING),
    (waiting_task_that_retries, ["UpdateRolledBack"] * 2, GUARD_WARNING),
    (autosave_loop_that_the_guard_started, ("UpdateRolledBack", {"format": 1, "moves": 0}), GUARD_WARNING),
    (autosave_loop_with_a_task_for_each_step, ("UpdateRolledBack", {"format": 1, "moves": 0}), GUARD_WARNING),
    (task_of_a_guard_that_succeeded, "saved", None),
    (task_of_a_failed_guard_saves_another_room, "saved", None),
]

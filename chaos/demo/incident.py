"""The last step of `demo --keep`. It creates the spaces that the end of the tutorial refers to."""

import asyncio
from typing import Any, Final

from lastgood_server.chaos.demo.stage import DemoStage, StepResult
from lastgood_server.chaos.demo.steps import save_as

PREFIX: Final = "room-"
ROOM_COUNT: Final = 12
ROUNDS_PER_DEPLOY: Final = 5
GOOD_PROGRAM: Final = "game 2.3.1"
BAD_PROGRAM: Final = "game 2.4.0"
LABEL: Final = "good"
SWORD_PRICE: Final = 100


async def leave_incident(stage: DemoStage, step: StepResult) -> None:
    """Plays a good deploy and a bad one, which sells a sword to every third room although it cannot pay."""
    cave = await stage.store.space("cave", create=True)
    await save_as(stage, GOOD_PROGRAM, [cave], [{"gold": 17}])
    await cave.snapshot(LABEL)
    await save_as(stage, BAD_PROGRAM, [cave], [{"gold": -1}])

    names = [f"{PREFIX}{number:02}" for number in range(1, ROOM_COUNT + 1)]
    rooms = await asyncio.gather(*(stage.store.space(name, create=True) for name in names))
    states: list[dict[str, Any]] = [{"gold": 10 + number, "round": 0} for number in range(ROOM_COUNT)]

    async def play(program: str) -> None:
        for _ in range(ROUNDS_PER_DEPLOY):
            for state in states:
                state["gold"] += 2
                state["round"] += 1
            await save_as(stage, program, rooms, states)

    await play(GOOD_PROGRAM)
    await stage.store.snapshot_many(prefix=PREFIX, label=LABEL)
    await play(BAD_PROGRAM)
    for state in states[::3]:
        state["gold"] -= SWORD_PRICE
    await save_as(stage, BAD_PROGRAM, rooms[::3], states[::3])

    stored_states = await asyncio.gather(*(room.load() for room in rooms))
    debtor_count = sum(state["gold"] < 0 for state in stored_states)
    step.add_check(
        f"{debtor_count} of {ROOM_COUNT} rooms have negative gold", debtor_count > 0 and stored_states == states
    )

"""A game that alternates between good and bad versions by hot swaps, and reports each tick until it is killed."""

import asyncio
import itertools
from contextlib import ExitStack
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import lastgood
from lastgood import hotswap

GOOD = """
def new_state():
    return {"turn": 0, "bad": 0}

def tick(state):
    state["turn"] += 1
"""
BAD = """
def tick(state):
    state["turn"] += 1000
    state["bad"] += 1

def invariant(state):
    return state["bad"] < 100
"""
LIMITS = hotswap.Limits(probation_ticks=120, migrate_s=2, probation_s=5)
PLACES = {"turn": 0, "bad": 1}
"""Where the numbers of a state are in an arena, in words of 8 bytes."""


def write(folder: Path, *, arena: bool) -> None:
    """Writes both versions of the rules, for a state in a space or in an arena."""
    for name, rules in (("good.py", GOOD), ("bad.py", BAD)):
        if arena:
            rules = rules.replace('{"turn": 0, "bad": 0}', 'b""')
            for field, place in PLACES.items():
                rules = rules.replace(f'state["{field}"]', f'state.cast("Q")[{place}]')
        (folder / name).write_text(rules)


def shown(state: Any) -> dict[str, int]:
    """The state's numbers. An arena has them in its first bytes."""
    return state if isinstance(state, dict) else {name: memoryview(state).cast("Q")[at] for name, at in PLACES.items()}


def serve(endpoints: list[str], room: str, folder: Path, arena: bool, told: Connection) -> None:
    """Sends the state that it begins with, then the phase and the state after each tick."""
    asyncio.run(_serve(endpoints, room, folder, arena, told))


async def _serve(endpoints: list[str], name: str, folder: Path, arena: bool, told: Connection) -> None:
    with ExitStack() as stack:
        async with lastgood.connect(endpoints) as store:
            room: Any = await store.space(name, create=True)
            if arena:
                room = stack.enter_context(lastgood.Arena(room, 4096, path=str(folder / "arena")))
            rules = hotswap.load(folder / "good.py")
            async with hotswap.Host(rules, room=room, save_every_s=0.01, limits=LIMITS) as host:
                told.send(("began", shown(host.state)))
                swapping = asyncio.ensure_future(_swap(host, folder))
                while not swapping.done():
                    await host.tick()
                    told.send((host.phase.value, shown(host.state)))
                    await asyncio.sleep(0.002)


async def _swap(host: hotswap.Host, folder: Path) -> None:
    for name in itertools.cycle(("bad.py", "good.py")):
        await host.swap(folder / name)
        await asyncio.sleep(0.1)

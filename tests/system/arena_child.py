"""A service that changes an arena until it is killed, and reports each completed step.

The steps depend only on the seed, so the test can compute the expected state.
"""

import os
import random
from collections.abc import Iterator
from dataclasses import dataclass
from multiprocessing.connection import Connection

from lastgood.arena import LocalArena, Settings, index

PAGE = 4096
PAGES = 48
RING = 5
LOG_BYTES = 4096  # the files change places every few dozen steps


@dataclass(frozen=True)
class Step:
    """Write `value` over `pages` and take a snapshot; or, with `back`, go back so many snapshots."""

    number: int
    pages: tuple[int, ...]
    value: int
    back: int


def steps(seed: int) -> Iterator[Step]:
    chance = random.Random(seed)
    number = 0
    while True:
        number += 1
        count = chance.choice([0, 1, 1, 1, 2, 5, 40])
        pages = tuple(sorted(chance.sample(range(PAGES), count)))
        back = chance.randrange(1, RING) if chance.random() < 0.1 else 0
        yield Step(number, pages, chance.randrange(1, 256), back)


class Model:
    """Whole copies of the snapshots in the ring: (number of the step, bytes), oldest first."""

    def __init__(self) -> None:
        self.kept: list[tuple[int, bytes]] = [(0, bytes(PAGES * PAGE))]

    def do(self, step: Step) -> None:
        if step.back:
            del self.kept[max(1, len(self.kept) - step.back) :]
            return
        content = bytearray(self.kept[-1][1])
        for page in step.pages:
            content[page * PAGE : (page + 1) * PAGE] = step.value.to_bytes(1, "big") * PAGE
        self.kept = [*self.kept, (step.number, bytes(content))][-RING:]


def serve(path: str, seed: int, done: int, told: Connection) -> None:
    """Goes on after step `done`; writes the number of each further one to `told`."""
    index.LOG_BYTES_MIN = LOG_BYTES
    arena = LocalArena(PAGES * PAGE, Settings(path=path, ring=RING, ring_bytes_max=RING * PAGES * PAGE))
    for step in steps(seed):
        if step.number <= done:
            continue
        if step.back:
            kept = arena.snapshots()
            arena.memory[0] ^= 255  # in no snapshot: nobody may find it
            arena.rollback(kept[min(step.back, len(kept) - 1)])
        else:
            for page in step.pages:
                arena.memory[page * PAGE : (page + 1) * PAGE] = bytes([step.value]) * PAGE
            arena.snapshot(f"s{step.number}")
        os.write(told.fileno(), step.number.to_bytes(4, "big"))

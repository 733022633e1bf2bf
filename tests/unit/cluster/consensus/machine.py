"""A state machine that does only what a replica needs of it."""

import asyncio

from lastgood_server.cluster.consensus.replica import Base


class Machine:
    """Installs at once, and remembers what it was asked for."""

    applied_index = 0

    def __init__(self) -> None:
        self.asked: list[int] = []
        self.older: list[int] = []

    async def fetch(self, want: Base, source: str) -> Base:
        self.asked.append(want.index)
        await asyncio.sleep(0)
        return want

    def accept_older(self, base: Base) -> None:
        self.older.append(base.index)

    def checkpoint_base(self) -> None:
        return None

    def members(self) -> None:
        return None

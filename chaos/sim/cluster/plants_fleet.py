"""Planted bugs of the steps over all clusters of a fleet."""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from lastgood.fleet.steps import Held, Steps, Taken
from lastgood_server.chaos.sim.cluster.patches import Patches


def no_vote(patches: Patches) -> None:
    async def unasked(self: Steps, record: Any) -> None:
        return None

    patches.set(Steps, "_vote", unasked)


def done_forgotten(patches: Patches) -> None:
    async def again(self: Steps, member: Any, step: Any) -> Any:
        args = await self._for(member, step.request())
        return await member.stream.ask(replace(args, idempotency_key=member.idempotency_key()))

    patches.set(Steps, "_do", again)


def untold(patches: Patches) -> None:
    write = Held.write

    async def unaware(self: Held, **changes: Any) -> None:
        try:
            await write(self, **changes)
        except Taken:
            self.step = replace(self.step, **changes)

    patches.set(Held, "write", unaware)

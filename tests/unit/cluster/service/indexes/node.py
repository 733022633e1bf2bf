"""The listing handlers and indexes of one node, on a state machine without consensus."""

import asyncio
import json
from types import SimpleNamespace
from typing import Any

from lastgood.api.requests import ListStates
from lastgood_server.chaos.sim.cluster.system import InProcess
from lastgood_server.cluster.service.indexes.indexes import Indexes
from lastgood_server.cluster.service.indexes.state_keys import StateKeys
from lastgood_server.cluster.service.pace import ListingQueue
from lastgood_server.cluster.service.rollback.searches import SearchPool
from lastgood_server.cluster.service.saved.listing import StateListHandlers
from lastgood_server.node.log.commands import CreateIndexOp, CreatingTx
from tests.unit.cluster.sandbox.contents import held
from tests.unit.node.rig import Rig

BARRIER = SimpleNamespace(run=lambda consistency, work, reply: work())


class Pages:
    """Stands for `Reads` and `Contents`."""

    async def read_piece(self, pinned, start: int, stop: int) -> bytes:
        return pinned.read(start, stop)

    async def content(self, state) -> bytes:
        return getattr(state, "content", None) or state.read(0, state.size)

    read = content

    async def decode(self, versions, make_task) -> bytes:
        return b"null"  # the tests compare names and ETags


class Node(Rig):
    def __init__(self, new_sandbox=InProcess) -> None:
        super().__init__()
        self.budget = SimpleNamespace(spare_bytes=lambda: None, limit_bytes=lambda: 256 << 20)
        self.keys = StateKeys(Pages(), new_sandbox, machine=self.machine)
        self.indexes = Indexes(
            BARRIER, self.keys, asyncio.create_task, machine=self.machine, wall_ms=lambda: 0, budget=self.budget
        )
        self._handlers = StateListHandlers(
            BARRIER, None, Pages(), SearchPool(InProcess), ListingQueue(), self.indexes, machine=self.machine,
            timeline=None,
        )  # fmt: skip

    def save(self, states: dict[str, Any]) -> None:
        contents = {name: state if isinstance(state, bytes) else held(state) for name, state in states.items()}
        self.apply(*(CreatingTx(name, [(0, memoryview(data))], size=len(data)) for name, data in contents.items()))

    def describe(self, prefix: str):
        return self.indexes.describe(prefix, self.machine.cluster_reader.indexes[prefix])

    async def create_index(self, prefix: str, *fields: str) -> None:
        self.apply(CreateIndexOp(prefix, [*fields]))
        await until(lambda: self.describe(prefix).ready)

    async def page(self, prefix: str, where: str | None = None, **options: Any) -> dict[str, Any]:
        responses = []
        await self._handlers.list_states(ListStates(prefix=prefix, where=where, **options), responses.append)
        return json.loads(responses[0].body)

    async def names(self, prefix: str, where: str | None = None, **options: Any) -> list[str]:
        """Returns the names on all pages."""
        names = []
        page = {"next": ""}
        while page["next"] is not None:
            page = await self.page(prefix, where, after=page["next"] or None, **options)
            names += [row["space"] for row in page["states"]]
        return names


async def until(is_done) -> None:
    async with asyncio.timeout(20):
        while not is_done():
            await asyncio.sleep(0.001)

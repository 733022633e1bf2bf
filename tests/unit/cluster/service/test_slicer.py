"""A long read that runs in slices fails if the node loses its state."""

import asyncio
from collections.abc import Iterator
from types import SimpleNamespace

from lastgood_server.cluster.answer import Answer
from lastgood_server.cluster.service.reading.slicer import LongReadScheduler
from tests.unit.cluster.service.read_index import WAIT_S, Replica, barrier_over


async def test_read_is_refused_if_the_state_is_lost_between_slices() -> None:
    """It found no such space, and a client would take that for the truth."""
    replica = Replica()
    barrier = barrier_over(replica, 60_000)
    barrier._lost_state = SimpleNamespace(reason="damaged")

    def slices() -> Iterator[str | None]:
        yield None
        replica.state_invalid = True
        yield "no such space"

    answered: asyncio.Future[Answer] = asyncio.get_running_loop().create_future()
    slicer = LongReadScheduler(barrier, asyncio.ensure_future, config=barrier._config, replica=barrier._replica)
    slicer.run(slices, lambda found, reply: reply(Answer(404, found)), answered.set_result)
    assert (await asyncio.wait_for(answered, WAIT_S)).body["code"] == "installing"

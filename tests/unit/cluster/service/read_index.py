"""A read barrier over a fake replica whose ReadIndex rounds the test completes."""

import asyncio
import time
from types import SimpleNamespace

from lastgood_server.cluster.service.reading.barrier import Barrier
from tests.unit.cluster.service.parts import built

WAIT_S = 20


class Replica:
    """Confirms nothing until `confirm` is called."""

    configuration = ()
    state_invalid = job_running = installing = refuses_appends = False
    halted_at = 0

    def __init__(self):
        self.now = time.monotonic
        self.rounds = []

    def read_barrier(self, done):
        self.rounds.append(done)


def barrier_over(replica, request_timeout_ms, *, busy=False):
    machine = SimpleNamespace(waits_for=None, busy=busy)
    lost_state = SimpleNamespace(reason="corrupt checkpoint")
    config = SimpleNamespace(request_timeout_ms=request_timeout_ms, repair_wait_ms=0)
    return built(Barrier, SimpleNamespace(replica=replica, machine=machine, config=config, lost_state=lost_state))


async def asked(replica):
    while not replica.rounds:
        await asyncio.sleep(0)
    return replica.rounds[0]


def start_read(barrier, consistency="linearizable"):
    """Returns a list that receives "read" when the read runs, or the error code if it is refused."""
    results = []
    barrier.run(consistency, lambda: results.append("read"), lambda refusal: results.append(refusal.body["code"]))
    return results


def barrier_with_stopped_clock():
    replica = Replica()
    replica.now = lambda: 100.0
    return barrier_over(replica, 60_000), replica

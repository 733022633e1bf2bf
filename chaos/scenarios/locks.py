"""A scenario in which worker processes compete for one lock while they and the nodes are killed and cut off.

The verdict does not rely on what the cluster or the SDK says about the lock. The kernel witnesses overlapping blocks
(clients/lock_worker.py), and the stored state shows whose saves were applied, and in which order.
"""

import asyncio
import json
import signal
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import groupby
from typing import Final

from lastgood_server.chaos.drill import RECOVERY_S_MAX, FaultDrill
from lastgood_server.chaos.network.relay import ClientRelay
from lastgood_server.chaos.scenarios.base import SMALL_SETTINGS, Scenario
from lastgood_server.chaos.verdict.findings import Finding
from lastgood_server.tools.local import NODE_COMMAND

WORKER_COMMAND: Final = (*NODE_COMMAND[:-1], "lastgood_server.chaos.clients.lock_worker")
WORKERS: Final = 3
NAME: Final = "locked-match"
STATE_PATH: Final = f"/v1/spaces/{NAME}/state"
LATE_TICK: Final = "late"
OUTAGE_RANGE_S: Final = (2.0, 4.0)  # longer than an election takes
POLL_S: Final = 0.05


@dataclass
class _Turn:
    """One block of one worker."""

    id: str
    token: int
    worker: asyncio.subprocess.Process
    relay: ClientRelay
    save_count: int = 0  # of acknowledged saves


@dataclass
class _Contest:
    """The workers, and what they have done so far."""

    drill: FaultDrill
    turns: list[_Turn] = field(default_factory=list)
    overlap_count: int = 0
    late_save_count: int = 0
    _workers: list[tuple[asyncio.subprocess.Process, ClientRelay, asyncio.Task[None]]] = field(default_factory=list)

    async def add_worker(self) -> None:
        relay = ClientRelay()
        cluster = self.drill.cluster
        urls = [await relay.listen(url) for url in cluster.endpoints]
        arguments = (NAME, str(cluster.folder / "lock-witness"), *urls)
        worker = await asyncio.create_subprocess_exec(*WORKER_COMMAND, *arguments, stdout=asyncio.subprocess.PIPE)
        self._workers.append((worker, relay, asyncio.create_task(self._record_events(worker, relay))))

    async def stop_workers(self) -> None:
        for worker, _, _ in self._workers:
            with suppress(ProcessLookupError):
                worker.kill()
        for worker, relay, recording in self._workers:
            await worker.wait()
            await recording
            relay.close()

    async def _record_events(self, worker: asyncio.subprocess.Process, relay: ClientRelay) -> None:
        turn = None
        while worker.stdout is not None and (line := await worker.stdout.readline()):
            event = json.loads(line)
            if event["event"] == "overlapped":
                self.overlap_count += 1
            elif event["event"] == "entered":
                turn = _Turn(event["turn"], event["token"], worker, relay)
                self.turns.append(turn)
            elif turn is not None:
                turn.save_count += 1

    async def wait_for_holder(self, *, after: _Turn | None = None) -> _Turn:
        """Returns the newest turn once it has saved again and is not `after`. Raises RuntimeError after a timeout."""
        save_counts = Counter({turn.id: turn.save_count for turn in self.turns})
        deadline = time.monotonic() + RECOVERY_S_MAX
        while time.monotonic() < deadline:
            if self.turns and (turn := self.turns[-1]) is not after and turn.save_count > save_counts[turn.id]:
                return turn
            await asyncio.sleep(POLL_S)
        raise RuntimeError(f"no worker has taken over and saved within {RECOVERY_S_MAX:g} s")

    async def save_late(self, former: _Turn) -> None:
        """Sends a save with a former holder's token, as a paused process would. The SDK would not even send it."""
        client = self.drill.http_client
        deadline = time.monotonic() + RECOVERY_S_MAX
        while time.monotonic() < deadline:
            node_id = self.drill.rng.choice(self.drill.ids)
            if (loaded := await client.get(node_id, STATE_PATH)).outcome == "ok":
                state = {"ticks": [*loaded.body["ticks"], LATE_TICK]}
                target = f"{STATE_PATH}?owner={former.token}"
                result = await client.request("PUT", node_id, target, body=state, headers={"If-Match": loaded.etag})
                if result.outcome == "ok" or result.code == "stale_epoch":
                    self.late_save_count += 1
                    return
            await asyncio.sleep(POLL_S)
        raise RuntimeError("the save of a former holder was neither applied nor refused")

    async def stored_ticks(self) -> list[str]:
        state = await self.drill.get_json(await self.drill.leader(), STATE_PATH)
        if state is None:
            raise RuntimeError(f"the state of {NAME} cannot be loaded")
        return list(state["ticks"])


async def _kill_holder(contest: _Contest, turn: _Turn) -> None:
    contest.drill.say("killing the holder")
    turn.worker.kill()
    await contest.add_worker()


async def _cut_off_holder(contest: _Contest, turn: _Turn) -> None:
    contest.drill.say("cutting off the holder")
    turn.relay.cut()
    await contest.wait_for_holder(after=turn)
    turn.relay.heal()


async def _fail_leader(contest: _Contest, verb: str, fault: Callable[[str], Awaitable[None]]) -> None:
    """The holder may keep its lock, so it is told to leave afterward."""
    drill = contest.drill
    leader = await drill.leader()
    drill.say(f"{verb} the leader {leader}")
    await fault(leader)
    await asyncio.sleep(drill.rng.uniform(*OUTAGE_RANGE_S))
    await drill.end_all_faults()
    (await contest.wait_for_holder()).worker.send_signal(signal.SIGUSR1)


async def _kill_leader(contest: _Contest, _turn: _Turn) -> None:
    await _fail_leader(contest, "killing", contest.drill.kill)


async def _isolate_leader(contest: _Contest, _turn: _Turn) -> None:
    await _fail_leader(contest, "isolating", contest.drill.isolate)


def _findings(contest: _Contest, ticks: list[str]) -> list[Finding]:
    turns, tick_counts = contest.turns, Counter(ticks)
    order = [turn_id for turn_id, _ in groupby(tick for tick in ticks if tick != LATE_TICK)]
    is_ordered = order == [turn.id for turn in turns if tick_counts[turn.id]]
    missing_count = sum(max(0, turn.save_count - tick_counts[turn.id]) for turn in turns)
    return [
        Finding(
            "holders exclude each other",
            not contest.overlap_count,
            f"{contest.overlap_count} of {len(turns)} blocks began while another was running",
        ),
        Finding(
            "former holders are fenced",
            not tick_counts[LATE_TICK],
            f"{tick_counts[LATE_TICK]} of {contest.late_save_count} saves by former holders were applied",
        ),
        Finding(
            "holders' saves are in order",
            is_ordered and not missing_count,
            f"{len(ticks)} saves, {'in' if is_ordered else 'not in'} the order of the blocks; {missing_count} missing",
        ),
    ]


async def compete_for_lock(drill: FaultDrill) -> None:
    """Runs whole rounds, each of which has every fault once."""
    contest = _Contest(drill)
    faults = [_kill_holder, _cut_off_holder, _kill_leader, _isolate_leader]
    try:
        for _ in range(WORKERS):
            await contest.add_worker()
        turn = await contest.wait_for_holder()
        while drill.should_inject_fault():
            for fault in drill.rng.sample(faults, len(faults)):
                await fault(contest, turn)
                drill.fault_count += 1
                former, turn = turn, await contest.wait_for_holder(after=turn)
                drill.say("a successor has saved; saving with the former holder's token")
                await contest.save_late(former)
    finally:
        await contest.stop_workers()
    drill.findings += _findings(contest, await contest.stored_ticks())


SCENARIO: Final = Scenario("locks", "kills and cuts off lock holders and leaders", compete_for_lock, SMALL_SETTINGS)

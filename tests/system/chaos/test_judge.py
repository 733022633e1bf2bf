"""End-to-end tests of the workload and the judge: a real node passes, and each falsified response is detected."""

import asyncio
import itertools
import random
import re
from dataclasses import replace

import pytest

from lastgood_server.chaos.clients.http_client import AttemptResult, SingleAttemptClient
from lastgood_server.chaos.clients.workload import Workload, WorkloadShape
from lastgood_server.chaos.verdict.judge import Judge
from lastgood_server.chaos.verdict.replicas import CHUNK_BYTES

pytestmark = pytest.mark.cluster
PREFIXES = (f"judged-{number}" for number in itertools.count())
SMALL = WorkloadShape(clients=9, spaces=3, registers=3, think_s=0.001, op_deadline_s=30)


class Lying(SingleAttemptClient):
    """One node under three names, with a `bug`. `silence`: share of changes whose answers get lost."""

    def __init__(self, cluster, bug="", silence=0.0):
        super().__init__(dict.fromkeys(("n1", "n2", "n3"), cluster.endpoints[0]), timeout_s=30)
        self.bug, self.silence, self.rng, self.earlier = bug, silence, random.Random(0), {}

    async def post(self, node, path, body, *, key=None, **more):
        if self.bug == "lost" and "writes" in body and path in self.earlier and self.rng.random() < 0.03:
            return self.earlier[path]  # acknowledged, and never sent
        reply = await super().post(node, path, body, key=None if self.bug == "retry_twice" else key, **more)
        if reply.outcome == "ok":
            self.earlier[path] = reply
        return AttemptResult("unknown", 504, "unknown_outcome") if self.rng.random() < self.silence else reply

    async def get(self, node, path, *, params=None, **more):
        if self.bug == "moving":  # snapshots follow the live state
            path = re.sub(r"/snapshots/\d+/data", "/data", path)
        reply = await super().get(node, path, params=params, **more)
        if self.bug == "stale_read" and node == "n3" and path.endswith("/data") and self.rng.random() < 0.2:
            return self.earlier.setdefault(path, reply)
        is_comparison = params == {"consistency": "stale", "offset": "0"} and path.endswith("/data")
        if self.bug == "differs_at_end" and node == "n2" and reply.raw.endswith(b"the end"):
            return replace(reply, raw=reply.raw[:-1] + b"!")
        if self.bug == "differs" and node == "n2" and is_comparison:
            return replace(reply, raw=b"!" + reply.raw[1:])
        return reply


async def run(door, pieces=1, writes=200):
    """The workload, its operations, the judge, and its findings by name. All is judged in so many pieces. Only writes
    count, because on a slow disk nearly all operations are reads."""
    async with door:
        workload, ops = Workload(door, seed=1, shape=SMALL, prefix=next(PREFIXES)), []
        await workload.prepare()
        judge = Judge(door, workload.spaces)
        clients = asyncio.create_task(workload.run())
        for left in reversed(range(pieces)):
            while sum(op.kind == "write" for op in workload.history.ops) < writes // pieces:
                await asyncio.sleep(0.005)
            await workload.pause()
            assert await workload.read_everywhere(within_s=60) == []
            ops += workload.history.ops
            await judge.check_piece(workload.history.take())
            workload.resume() if left else workload.stop()
        await clients
        return ops, judge, {finding.name: finding for finding in await judge.findings()}


def broken(findings):
    return {name for name, finding in findings.items() if not finding.holds}


@pytest.mark.parametrize("pieces", [1, 5])
async def test_correct_store_passes(running, pieces):
    ops, judge, findings = await run(Lying(running), pieces)
    assert broken(findings) == set(), findings
    assert len(judge.pieces) == pieces and judge.checked_writes == judge.counts["write", "ok"]
    assert {op.kind for op in ops} == {"write", "read", "snapshot", "snapread", "rollback"}
    assert sum(op.outcome == "fail" for op in ops) > 10, "conditions must fail now and then"


@pytest.mark.slow
@pytest.mark.parametrize("pieces", [1, 6])
async def test_correct_store_with_lost_responses_passes(running, pieces):
    ops, _, findings = await run(Lying(running, silence=0.1), pieces, 400)
    assert broken(findings) == set(), findings
    used = [op.process for op in ops if op.outcome == "info"]
    assert len(used) > 5
    assert any(op.attempts > 1 and op.outcome == "ok" for op in ops)
    assert len(used) == len(set(used)), "a process id goes on after an unknown outcome"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("bug", "silence", "names"),
    [
        ("stale_read", 0, {"linearizable"}),
        ("lost", 0, {"acknowledged writes are there"}),
        ("retry_twice", 0.2, {"exactly once"}),
        ("differs", 0, {"nodes are equal"}),
        ("moving", 0, {"snapshots are unchanged", "linearizable"}),  # whoever meets it first
    ],
)
async def test_each_bug_is_detected(running, bug, silence, names):
    _, _, findings = await run(Lying(running, bug, silence=silence), 4)
    assert names & broken(findings), findings


async def test_spaces_outside_the_workload_are_compared_to_the_last_byte(started):
    async with Lying(started()) as door:
        for name in ("empty", "large"):
            await door.put("n1", f"/v1/spaces/{name}", {})
        await door.post("n1", "/v1/spaces/large/tx", {"writes": [{"offset": CHUNK_BYTES, "data": b"the end"}]})
        finding = await Judge(door, []).compare_replicas()
        assert finding.holds and f"2 spaces, {CHUNK_BYTES + 7:,} bytes" in finding.detail
        assert (await door.get("n1", "/v1/spaces/large/snapshots")).body == []
        door.bug = "differs_at_end"
        finding = await Judge(door, []).compare_replicas()
        assert not finding.holds and f"large: bytes {CHUNK_BYTES:,} to" in finding.detail


async def test_unreachable_node_is_reported(running):
    async with Lying(running) as door:
        workload = Workload(door, seed=1, shape=SMALL, prefix=next(PREFIXES))
        await workload.prepare()
        door.urls["n3"] = "http://127.0.0.1:1"
        assert await workload.read_everywhere(within_s=0.2) == ["n3"]


async def test_refused_connection_is_a_failure_and_missing_response_is_unknown():
    async def swallow(reader, writer):
        await reader.read(10)
        writer.close()

    mute = await asyncio.start_server(swallow, "127.0.0.1", 0)
    port = mute.sockets[0].getsockname()[1]
    async with SingleAttemptClient({"gone": "http://127.0.0.1:1", "mute": f"http://127.0.0.1:{port}"}) as door:
        assert (await door.post("gone", "/x", {})).outcome == "refused"
        assert (await door.post("mute", "/x", {})).outcome == "unknown"
    mute.close()
    await mute.wait_closed()

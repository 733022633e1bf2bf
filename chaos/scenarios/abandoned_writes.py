"""A scenario that sends every kind of write through an isolated follower, and checks that none is applied late.

The history checker cannot detect this fault, because it allows a write with an unknown outcome to take effect at any
later time. The scenario needs real packet loss: a TCP proxy would acknowledge the requests, and deliver them later.
"""

import asyncio
import time
from collections.abc import Callable
from typing import Any, Final

from lastgood_server.chaos.clients.http_client import AttemptResult
from lastgood_server.chaos.drill import RECOVERY_S_MAX, FaultDrill
from lastgood_server.chaos.faults.partitions import NEEDS_CUTS
from lastgood_server.chaos.scenarios.base import DISK_FAULT_SETTINGS, Scenario
from lastgood_server.chaos.verdict.findings import Finding
from lastgood_server.cluster.service.peers.forward import MESSAGE_BYTES_MAX

# The follower must still know its leader when the writes arrive, or it would refuse them.
SETTINGS: Final = {
    **DISK_FAULT_SETTINGS,
    "election_ms_min": 2_000,
    "election_ms_max": 3_000,
    "leader_fallback_ms": 4_000,
}
RETRY_PAUSE_S: Final = 0.2

type Request = tuple[str, str, Any]  # method, path and body

# Each write changes the space or the key with the given name.
WRITES: Final[dict[str, Callable[[str], Request]]] = {
    "save": lambda name: ("PUT", f"/v1/spaces/{name}/state", {"late": True}),
    "saves": lambda name: ("POST", "/v1/states", {"saves": [{"space": name, "state": {}}], "atomic": False}),
    "data": lambda name: ("PUT", f"/v1/spaces/{name}/data?offset=4096", {"late": True}),
    "transaction": lambda name: ("POST", f"/v1/spaces/{name}/tx", {"writes": [{"offset": 4096, "data": b"late"}]}),
    "large-transaction": lambda name: (
        "POST",
        f"/v1/spaces/{name}/tx",
        {"writes": [{"offset": 4096, "data": b"x" * MESSAGE_BYTES_MAX}]},
    ),
    "rollback": lambda name: ("POST", f"/v1/spaces/{name}/rollback", {"to": "@good"}),
    "rollback-of-many": lambda name: ("POST", "/v1/rollbacks", {"prefix": name, "to": "@good"}),
    "snapshot": lambda name: ("POST", f"/v1/spaces/{name}/snapshots", {"label": "late"}),
    "snapshot-deletion": lambda name: ("DELETE", f"/v1/spaces/{name}/snapshots/@good", None),
    "policy": lambda name: ("PATCH", f"/v1/spaces/{name}", {"policy": {"labelled": 7}}),
    "owner": lambda name: ("POST", f"/v1/spaces/{name}/owner", {}),
    "update": lambda name: ("POST", f"/v1/spaces/{name}/updates", {"label": "late", "deadline_s": 600}),
    "deletion": lambda name: ("DELETE", f"/v1/spaces/{name}", None),
    "key": lambda name: ("PUT", f"/v1/kv/{name}", {"late": True}),
    "key-deletion": lambda name: ("DELETE", f"/v1/kv/{name}", None),
}


async def _send(drill: FaultDrill, node_id: str, request: Request) -> AttemptResult:
    method, path, body = request
    return await drill.http_client.request(method, node_id, path, body=body, timeout_s=RECOVERY_S_MAX)


async def _require(drill: FaultDrill, node_id: str, request: Request, *, may_be_missing: bool = False) -> AttemptResult:
    """Retries a request until it succeeds. Raises RuntimeError if it does not."""
    deadline = time.monotonic() + RECOVERY_S_MAX
    while (result := await _send(drill, node_id, request)).retryable and time.monotonic() < deadline:
        if result.status == 404:
            break
        await asyncio.sleep(RETRY_PAUSE_S)
    if result.outcome != "ok" and not (may_be_missing and result.status == 404):
        method, path, _ = request
        raise RuntimeError(f"{method} {path} failed on {node_id}: {result.status} {result.code} {result.raw[:200]!r}")
    return result


async def _save(drill: FaultDrill, node_id: str, name: str, turn: int) -> None:
    await _require(drill, node_id, ("PUT", f"/v1/spaces/{name}/state?create=true", {"turn": turn}))
    await _require(drill, node_id, ("PUT", f"/v1/kv/{name}", {"turn": turn}))


async def _prepare(drill: FaultDrill, node_id: str, name: str) -> None:
    await _save(drill, node_id, name, turn=1)
    await _require(drill, node_id, ("POST", f"/v1/spaces/{name}/snapshots", {"label": "good"}))
    await _save(drill, node_id, name, turn=2)


async def _observe(drill: FaultDrill, node_id: str, name: str) -> list[Any]:
    """Returns everything that the writes can change about the space and the key with this name."""
    space, snapshots, key = [
        await _require(drill, node_id, ("GET", path, None), may_be_missing=True)
        for path in (f"/v1/spaces/{name}", f"/v1/spaces/{name}/snapshots", f"/v1/kv/{name}?raw")
    ]
    labels = [snapshot["label"] for snapshot in snapshots.body if snapshot.get("label")] if space.status == 200 else []
    return [*(space.body.get(field) for field in ("lvc", "epoch", "policy", "owner", "state")), labels, key.raw]


async def _rehearse(drill: FaultDrill, follower: str, kind: str, name: str) -> None:
    """Proves that this kind of write has a visible effect, and leaves the follower's link for it connected."""
    await _prepare(drill, follower, name)
    before = await _observe(drill, follower, name)
    await _require(drill, follower, WRITES[kind](name))
    if await _observe(drill, follower, name) == before:
        drill.fail(f"the write `{kind}` has no visible effect even without a partition")


async def _abandon_writes(drill: FaultDrill) -> tuple[list[str], list[str]]:
    """Runs one partition. Returns the kinds of writes whose outcome was unknown, and those that were applied late."""
    leader = await drill.leader()
    follower = drill.rng.choice([node_id for node_id in drill.ids if node_id != leader])
    names = {kind: f"abandoned-{kind}-{drill.fault_count}" for kind in WRITES}
    await asyncio.gather(*(_prepare(drill, leader, name) for name in names.values()))
    await asyncio.gather(*(_rehearse(drill, follower, kind, f"rehearsal-{name}") for kind, name in names.items()))

    drill.say(f"isolating follower {follower}, and sending it {len(WRITES)} kinds of writes")
    await drill.isolate(follower)
    drill.fault_count += 1
    isolated_at = time.monotonic()
    results = await asyncio.gather(*(_send(drill, follower, WRITES[kind](name)) for kind, name in names.items()))
    unknown_kinds = [kind for kind, result in zip(names, results, strict=True) if result.outcome == "unknown"]
    drill.say(f"{len(unknown_kinds)} have an unknown outcome; saving newer states through {leader}")
    await asyncio.gather(*(_save(drill, leader, name, turn=3) for name in names.values()))
    expected = {kind: await _observe(drill, leader, name) for kind, name in names.items()}

    await drill.heal()
    drill.say("healed; waiting for retransmissions")
    # TCP doubles its pause after each retransmission, so the next one is due within the duration of the partition.
    await asyncio.sleep(time.monotonic() - isolated_at + 1)
    late_kinds = [kind for kind, name in names.items() if await _observe(drill, follower, name) != expected[kind]]
    return unknown_kinds, late_kinds


async def abandoned_writes(drill: FaultDrill) -> None:
    unknown_count = 0
    late_kinds: list[str] = []
    while drill.should_inject_fault() and not late_kinds:
        unknown_kinds, late_kinds = await _abandon_writes(drill)
        unknown_count += len(unknown_kinds)
    if not unknown_count:
        drill.fail("the follower has forwarded no write into the partition")
    detail = f"applied after the partition: {', '.join(late_kinds) or 'none'} of {unknown_count} abandoned writes"
    drill.findings.append(Finding("no abandoned write is applied late", not late_kinds, detail))


SCENARIO: Final = Scenario(
    "abandoned-writes",
    "fails writes in a partition, then heals it",
    abandoned_writes,
    SETTINGS,
    gap_s_max=20.0,
    needs=NEEDS_CUTS,
)

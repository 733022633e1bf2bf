"""Clients that write unique values, read, take snapshots and roll back, and record each result for the checker.

Each client has a home node, and uses other nodes only for retries and snapshot reads. A node that is isolated, paused
or deposed therefore still receives requests, which exposes stale reads. By default, half of the changes carry an
idempotency key, so that they can be retried after an unknown outcome.

The workload is running, paused (no operation is in flight) or stopping. A client records its operations under a process
ID, and takes a new one after an unknown outcome, because that operation may still take effect.

A *register* is a fixed range of a space that holds one value (verdict/model.py). The history records an unknown outcome
as `info`, and a refusal as `fail` (verdict/history.py).
"""

import asyncio
import random
import time
from collections import deque
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from lastgood_server.chaos.clients.http_client import AttemptResult, SingleAttemptClient
from lastgood_server.chaos.verdict.history import Kind, Op, OperationHistory
from lastgood_server.chaos.verdict.model import PAGE, decode, encode, length_of, offset_of

OPERATION_WEIGHTS: dict[Kind, int] = {"write": 46, "read": 34, "snapshot": 6, "snapread": 8, "rollback": 6}
ATTEMPTS_MAX = 8
HISTORY_OUTCOMES = {"ok": "ok", "refused": "fail", "unknown": "info"}  # outcome of a response -> outcome of an `Op`

# The arguments to record in the history, the path below the space (empty if there is nothing to send), and the body.
ChangeRequest = tuple[dict[str, Any], str, dict[str, Any]]


@dataclass(slots=True)
class SpaceView:
    """The clients' last view of one space, which may be outdated."""

    name: str
    registers: int  # the number of registers
    start_values: tuple[int, ...] = ()
    start_lvc: int = 0
    start_epoch: int = 0
    lvc: int = 0
    epoch: int = 0
    snapshots: deque[int] = field(default_factory=lambda: deque(maxlen=8))  # the IDs of the newest snapshots
    pinned: list[int] = field(default_factory=list)  # the IDs of the pinned snapshots


@dataclass(frozen=True)
class WorkloadShape:
    """The size and intensity of a workload."""

    clients: int = 20
    readers: int = 1  # read-only clients per node, which never use another node
    spaces: int = 10
    registers: int = 4  # per space
    think_s: float = 0.03  # the mean pause between the operations of a client
    op_deadline_s: float = 4.0  # how long a change is retried
    hot_fraction: float = 0.5  # the fraction of operations that are restricted to the first two spaces
    idempotent_fraction: float = 0.5  # the fraction of changes that carry an idempotency key
    pad_bytes: int = 0  # padding in each write, to make the logs grow
    big_bytes: int = 0  # padding in 1% of the writes, large enough that they are replicated in parts


class Workload:
    """Runs the clients. Call `prepare` before `run`, and pass `history` and `spaces` to a `Judge`."""

    def __init__(
        self,
        client: SingleAttemptClient,
        *,
        seed: int,
        shape: WorkloadShape | None = None,
        prefix: str = "chaos",
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self.history = OperationHistory()
        self.shape = shape or WorkloadShape()
        self.spaces = [SpaceView(f"{prefix}-{number}", self.shape.registers) for number in range(self.shape.spaces)]
        self._http = client
        self._seed = seed
        self._clock = clock
        self._nodes = list(client.urls)
        self._last_process_id = 0
        self._last_value = 0
        self._last_key_number = 0
        self._stopping = False
        self._ops_in_flight = 0
        self._succeeded_kinds: set[Kind] = set()
        self._unpaused = asyncio.Event()
        self._unpaused.set()
        self.acknowledged_at = clock()  # the time of the latest acknowledged write
        self.acknowledged_writes = 0  # the number of acknowledged writes
        # Each item is (kind, outcome, latency in seconds). `Sampler` drains the list.
        self.finished_ops: list[tuple[str, str, float]] = []

    async def prepare(self) -> None:
        """Creates the spaces and reads their initial states. Raises RuntimeError if that fails."""
        for space in self.spaces:
            await self._require_success(partial(self._create, space=space))
            response = await self._require_success(partial(self._read_bytes, space=space))
            space.start_values = decode(response.raw, space.registers)
            space.start_lvc = space.lvc = response.header_int("X-Lastgood-LVC")
            space.start_epoch = space.epoch = response.header_int("X-Lastgood-Epoch")

    async def run(self) -> None:
        """Runs all clients until `stop` is called and they have finished their current operations."""
        self._stopping = False
        readers = [self._run_reader(node, number) for node in self._nodes for number in range(self.shape.readers)]
        await asyncio.gather(*(self._run_client(number) for number in range(self.shape.clients)), *readers)

    def stop(self) -> None:
        self._stopping = True
        self._unpaused.set()

    async def pause(self) -> None:
        """Waits until no operation is in flight. No client starts another one until `resume` is called."""
        self._unpaused.clear()
        while self._ops_in_flight:
            await asyncio.sleep(0.005)

    def resume(self) -> None:
        self._unpaused.set()

    async def wait_for_each_kind(self, *, within_s: float) -> None:
        """Waits until each kind of operation has succeeded once. In a short run on a busy machine, some have not."""
        deadline = self._clock() + within_s
        while len(self._succeeded_kinds) < len(OPERATION_WEIGHTS) and self._clock() < deadline:
            await asyncio.sleep(0.05)

    async def read_everywhere(self, *, within_s: float) -> list[str]:
        """Adds a linearizable read of every space through every node to the history.

        Reads are retried, because a node may still be receiving a snapshot transfer. Returns the nodes that did not
        serve all reads in time.
        """
        deadline = self._clock() + within_s
        unresponsive_nodes = []
        for node in self._nodes:
            for space in self.spaces:
                op = await self._read(self._new_process_id(), node, space)
                while op is None and self._clock() < deadline:
                    await asyncio.sleep(0.05)
                    op = await self._read(self._new_process_id(), node, space)
                if op is None:
                    unresponsive_nodes.append(node)
                    break
        return unresponsive_nodes

    # ------------------------------------------------------------------ clients

    async def _run_client(self, number: int) -> None:
        rng = random.Random(f"{self._seed}/{number}")
        process = self._new_process_id()
        home_node = self._nodes[number % len(self._nodes)]
        kinds = list(OPERATION_WEIGHTS)
        weights = list(OPERATION_WEIGHTS.values())
        while not self._stopping:
            await asyncio.sleep(rng.random() * 2 * self.shape.think_s)
            await self._unpaused.wait()
            space = rng.choice(self.spaces[:2] if rng.random() < self.shape.hot_fraction else self.spaces)
            kind = rng.choices(kinds, weights)[0]
            with self._track_in_flight():
                if kind == "read":
                    op = await self._read(process, home_node, space)
                elif kind == "snapread":
                    op = await self._read_snapshot(process, rng.choice(self._nodes), space, rng)
                else:
                    op = await self._change(process, home_node, space, kind, rng)
            if op is not None and op.outcome == "info":
                process = self._new_process_id()
            elif op is not None and op.outcome == "ok":
                self._succeeded_kinds.add(kind)

    async def _run_reader(self, node: str, number: int) -> None:
        """Reads continuously from one node.

        Writers soon block on an isolated leader. Readers keep sending requests, so they detect its stale reads.
        """
        rng = random.Random(f"{self._seed}/reader/{node}/{number}")
        process = self._new_process_id()
        while not self._stopping:
            await asyncio.sleep(rng.random() * self.shape.think_s)
            await self._unpaused.wait()
            with self._track_in_flight():
                await self._read(process, node, rng.choice(self.spaces[:2]), timeout_s=0.25)

    @contextmanager
    def _track_in_flight(self) -> Iterator[None]:
        self._ops_in_flight += 1
        try:
            yield
        finally:
            self._ops_in_flight -= 1

    async def _read(self, process: int, node: str, space: SpaceView, timeout_s: float | None = None) -> Op | None:
        called_at = self._clock()
        response = await self._read_bytes(node, space, timeout_s)
        if response.outcome != "ok":
            return None
        lvc = response.header_int("X-Lastgood-LVC")
        epoch = response.header_int("X-Lastgood-Epoch")
        space.lvc = lvc
        space.epoch = epoch
        result = {"values": decode(response.raw, space.registers), "lvc": lvc, "epoch": epoch}
        return self._record_finished(Op(process, "read", space.name, {}, called_at, self._clock(), "ok", result, node))

    async def _read_snapshot(self, process: int, node: str, space: SpaceView, rng: random.Random) -> Op | None:
        if not space.snapshots:
            return None
        snapshot_id = rng.choice(space.snapshots)
        called_at = self._clock()
        response = await self._http.get(
            node,
            f"/v1/spaces/{space.name}/snapshots/{snapshot_id}/data",
            params={"offset": "0", "length": str(length_of(space.registers)), "consistency": "stale"},
        )
        if response.outcome != "ok":
            return None
        result = {"values": decode(response.raw, space.registers)}
        return self._record_finished(
            Op(process, "snapread", space.name, {"id": snapshot_id}, called_at, self._clock(), "ok", result, node)
        )

    def _record_finished(self, op: Op) -> Op:
        """Records an operation that has already returned. Changes, in contrast, are recorded before they are sent."""
        self.finished_ops.append((op.kind, op.outcome, (op.returned or op.called) - op.called))
        return self.history.add(op)

    async def _change(
        self, process: int, home_node: str, space: SpaceView, kind: Kind, rng: random.Random
    ) -> Op | None:
        """Sends a write, snapshot or rollback, and records its outcome."""
        build_request = {
            "write": self._write_request,
            "snapshot": self._snapshot_request,
            "rollback": self._rollback_request,
        }[kind]
        args, path, body = build_request(space, rng)
        if not path:
            return None
        self._last_key_number += 1
        key = f"{self._seed}-{self._last_key_number}" if rng.random() < self.shape.idempotent_fraction else None
        op = self.history.add(Op(process, kind, space.name, args, self._clock(), node=home_node))
        response = await self._send_with_retries(op, home_node, f"/v1/spaces/{space.name}/{path}", body, key, rng)
        self.finished_ops.append((kind, HISTORY_OUTCOMES[response.outcome], self._clock() - op.called))
        if response.outcome == "unknown":
            op.result = {"why": response.code}
            return op
        op.returned = self._clock()
        if response.outcome == "refused":
            op.outcome = "fail"
            op.result = {"code": response.code}
            return op
        op.outcome = "ok"
        self._record_success(op, space, response)
        return op

    async def _send_with_retries(
        self, op: Op, home_node: str, path: str, body: dict[str, Any], key: str | None, rng: random.Random
    ) -> AttemptResult:
        """Retries a change until its outcome is final, or until the time or the attempts run out."""
        node = home_node
        deadline = op.called + self.shape.op_deadline_s
        unknown_response = None
        for attempt in range(1, ATTEMPTS_MAX + 1):
            op.attempts = attempt
            response = await self._http.post(node, path, body, key=key)
            if response.outcome == "unknown":
                unknown_response = response
            # A retry with a key returns the result that the log decided first. A retryable error was not decided by
            # the log, so it does not resolve an earlier unknown outcome.
            if response.outcome == "ok" or not response.retryable:
                return response
            could_apply_twice = unknown_response is not None and key is None
            if self._clock() > deadline or self._stopping or could_apply_twice:
                break
            await asyncio.sleep(rng.random() * 0.1)
            node = rng.choice(self._nodes)
        return unknown_response or response

    # ------------------------------------------------------------------ requests

    def _write_request(self, space: SpaceView, rng: random.Random) -> ChangeRequest:
        values = {}
        for register in rng.sample(range(space.registers), 2 if rng.random() < 0.25 else 1):
            self._last_value += 1
            values[register] = self._last_value
        tx_id = f"c{self._seed}-{self._last_value}"
        args: dict[str, Any] = {"values": values, "tx_id": tx_id}
        ranges = [(offset_of(register), encode(value)) for register, value in values.items()]
        big_bytes = self.shape.big_bytes if rng.random() < 0.01 else 0
        if big_bytes or self.shape.pad_bytes:
            ranges.append((PAGE * 64, rng.randbytes(big_bytes or self.shape.pad_bytes)))
        writes = [{"offset": offset, "data": raw} for offset, raw in ranges]
        body: dict[str, Any] = {"writes": writes, "tx_id": tx_id}
        condition = {}
        if rng.random() < 0.3:
            args["if_lvc"] = condition["lvc"] = space.lvc
        if rng.random() < 0.3:
            args["epoch"] = condition["epoch"] = space.epoch
        if condition:
            body["if"] = condition
        return args, "tx", body

    def _snapshot_request(self, space: SpaceView, rng: random.Random) -> ChangeRequest:
        pin = len(space.pinned) < 3
        kind = rng.choice(("auto", "incremental", "full"))
        return {"pin": pin}, "snapshots", {"kind": kind, "pin": pin, "label": f"chaos-{self._seed}"}

    def _rollback_request(self, space: SpaceView, rng: random.Random) -> ChangeRequest:
        args: dict[str, Any]
        if space.snapshots and rng.random() < 0.6:
            args = {"to": rng.choice(space.snapshots)}
        elif space.lvc > space.start_lvc:
            args = {"lvc": rng.randint(max(space.start_lvc, space.lvc - 10), space.lvc)}
        else:
            return {}, "", {}
        body: dict[str, Any] = dict(args)
        if rng.random() < 0.3:
            args["epoch"] = space.epoch
            body["if"] = {"epoch": space.epoch}
        return args, "rollback", body

    # ------------------------------------------------------------------ helpers

    def _record_success(self, op: Op, space: SpaceView, response: AttemptResult) -> None:
        result_fields = {
            "write": ("lvc", "epoch"),
            "snapshot": ("id", "lvc", "epoch", "root"),
            "rollback": ("lvc", "epoch", "from_lvc", "to_lvc"),
        }[op.kind]
        op.result = {name: response.body[name] for name in result_fields}
        space.lvc = op.result["lvc"]
        space.epoch = op.result["epoch"]
        if op.kind == "snapshot":
            space.snapshots.append(op.result["id"])
            if op.args["pin"]:
                space.pinned.append(op.result["id"])
        elif op.kind == "write" and op.returned is not None:
            self.acknowledged_at = op.returned
            self.acknowledged_writes += 1

    def _new_process_id(self) -> int:
        self._last_process_id += 1
        return self._last_process_id

    async def _create(self, node: str, space: SpaceView) -> AttemptResult:
        return await self._http.put(node, f"/v1/spaces/{space.name}", {})

    async def _read_bytes(self, node: str, space: SpaceView, timeout_s: float | None = None) -> AttemptResult:
        params = {"offset": "0", "length": str(length_of(space.registers))}
        return await self._http.get(node, f"/v1/spaces/{space.name}/data", params=params, timeout_s=timeout_s)

    async def _require_success(self, attempt: Callable[[str], Awaitable[AttemptResult]]) -> AttemptResult:
        response = AttemptResult("unknown")
        for number in range(50):
            response = await attempt(self._nodes[number % len(self._nodes)])
            if response.outcome == "ok":
                return response
            if not response.retryable:
                break
            await asyncio.sleep(0.1)
        raise RuntimeError(f"a healthy cluster answered {response.status} {response.code} {response.body}")

"""Simulates a bug in apply on one, two or all nodes, while clients write and nodes crash.

A supervisor restarts the nodes, and an operator follows the instructions of `lastgood skip`. The run checks that:

- No acknowledged write is lost, unless the operator has confirmed the skip of its entry without some member.
- No refused write takes effect, and no write takes effect twice.
- One skip is enough.
- A node that is added later can serve requests.
"""

import random
from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from typing import Any, Final

from lastgood_server.chaos.sim.cluster.config import SettingsFile, peer
from lastgood_server.chaos.sim.cluster.node import SimNode
from lastgood_server.chaos.sim.cluster.patches import Patches
from lastgood_server.chaos.sim.cluster.scenario import COMPACTS_LOG, KEEPS_LOG, Scenario
from lastgood_server.chaos.sim.cluster.watch import Watch
from lastgood_server.chaos.sim.cluster.world import World
from lastgood_server.cluster.answer import Answer
from lastgood_server.cluster.storage.halt_file import FAILED_ENTRY_PATTERN, HALT_FILE
from lastgood_server.node.apply.applier import Applier
from lastgood_server.node.rollback.revert import Reverter
from lastgood_server.wal.disk import install_file

POISON_SPACE: Final = "poison"  # A change to this space triggers the bug.
CLIENT_COUNT: Final = 3
STEP_S: Final = 0.1
RESPONSE_TIMEOUT_S: Final = 2.0
RUN_TIMEOUT_S: Final = 90.0
NEW_NODE: Final = "n9"
RETRYABLE_STATUSES: Final = (429, 503, 504)


def run_apply_bug(
    seed: int, faulty_count: int, *, nodes: int = 3, at_deadline: bool = False, loud: bool = False
) -> str:
    """Runs one seed with a bug on `faulty_count` nodes.

    The bug is in a write, or with `at_deadline`, in the rollback of an expired update. Returns `violation: ` and a
    description if a check fails. Otherwise, it returns how the operator resolved the halt: `skip`, `skip without` (the
    confirmation of some members), or `copy` (a snapshot transfer from a healthy node).
    """
    rng = random.Random(f"apply/{seed}/{faulty_count}")
    log_settings = rng.choice([KEEPS_LOG, COMPACTS_LOG])
    scenario = replace(Scenario(node_count=nodes, key_ttl_ms=600_000, heartbeat_ms=100, timer_s=0.02), **log_settings)
    with World(scenario, seed, loud=loud) as world, Patches() as patches:
        run = world.watch = ApplyBugRun(world, rng, at_deadline)
        run.plant(patches, {NEW_NODE, *rng.sample(world.names, faulty_count)})
        for _ in run.steps():
            world.run(STEP_S)
            if world.time_s > RUN_TIMEOUT_S:
                world.bad("no way out", f"halted at {run.halt_indexes}; last answer: {run.last_response}")
            if world.violations:
                break
        return f"violation: {world.violations[0]}" if world.violations else run.resolution


class ApplyBugRun(Watch):
    """Acts as the clients, supervisor, operator and checker of one run. Each write sets a different byte."""

    def __init__(self, world: World, rng: random.Random, at_deadline: bool) -> None:
        self._world = world
        self._rng = rng
        self._is_bug_in_rollback = at_deadline
        self.halt_indexes: set[int] = set()  # the log indexes at which nodes have halted
        self.resolution = ""
        self.last_response: object = None
        # Maps the (space, offset) of each finished write to its log index, or to None if it was refused.
        self._write_indexes: dict[tuple[str, int], int | None] = {}
        self._write_count = 0
        self._is_writing = True

    # ---------------------------------------------------------------- the bug and the supervisor
    def plant(self, patches: Patches, faulty_nodes: set[str]) -> None:
        """Makes the faulty nodes raise an exception after they have modified `POISON_SPACE`."""

        def fail_if_faulty() -> None:
            if self._world.timeline.running in faulty_nodes:
                raise KeyError(POISON_SPACE)

        def write_then_fail(applier: Applier, operations: list[Any], outcomes: list[Any]) -> Any:
            start = len(outcomes)
            result = apply_small_writes(applier, operations, outcomes)
            applied_writes = zip(operations[start:], outcomes[start:], strict=False)
            if any(tx.space == POISON_SPACE and type(outcome).__name__ == "TxDone" for tx, outcome in applied_writes):
                fail_if_faulty()
            return result

        def roll_back_then_fail(*args: Any, **kwargs: Any) -> Any:
            rollback = roll_back(*args, **kwargs)
            fail_if_faulty()
            return rollback

        if self._is_bug_in_rollback:
            roll_back = patches.set(Reverter, "to_snapshot", roll_back_then_fail)
        else:
            apply_small_writes = patches.set(Applier, "_small", write_then_fail)

    def opened(self, node: SimNode) -> None:
        node.excused = True  # A halt is not automatically a violation; `halted` decides that.

    def halted(self, node: SimNode, error: BaseException) -> None:
        index_match = FAILED_ENTRY_PATTERN.search(str(error))
        if index_match is None or f"KeyError: '{POISON_SPACE}'" not in str(error):
            self._world.bad("10 halt", f"{node.name}: {error!r}")
            return
        self.halt_indexes.add(int(index_match[1]))
        if len(self.halt_indexes) > 1:
            self._world.bad("one skip is enough", f"nodes have halted at {sorted(self.halt_indexes)}")
        if node.name == NEW_NODE and self.resolution != "copy":
            self._world.bad("a new node serves", str(error))
        if self._rng.random() < 0.9:  # A real node does not sync the halt file, so it is sometimes lost.
            node.disk.on_effect = node.disk.before_sync = None
            install_file(node.disk, f"/data/{HALT_FILE}", str(error).encode())

    def down(self, node: SimNode, reason: str) -> None:
        self._world.after(self._rng.choice([0.1, 0.5, 2.0]), node.start)

    # ---------------------------------------------------------------- clients
    def _start_write(self, space: str, *, continuously: bool) -> None:
        """Starts a write. With `continuously`, another one follows whenever the outcome of a write is known."""
        if self._is_writing:
            self._write_count += 1
            self._send_write(space, self._write_count, continuously)

    def _send_write(self, space: str, offset: int, continuously: bool) -> None:
        def on_response(response: Any) -> None:
            if response is None or response.status in RETRYABLE_STATUSES:
                self._world.after(STEP_S, self._send_write, space, offset, continuously)
                return
            if response.status != 200 and response.body["code"] != "skipped":
                self._world.bad("a clear error", str(response.body))
            if response.status == 200:
                log_index, _, _ = response.body["tx_id"].partition("-")
                self._write_indexes[space, offset] = int(log_index)
            else:
                self._write_indexes[space, offset] = None
            if continuously:
                self._world.after(self._rng.random() * 0.2, partial(self._start_write, space, continuously=True))

        args = {"space": space, "offset": offset, "data": b"\1", "idempotency_key": f"write-{offset}"}
        self._world.ask(self._rng.choice(self._world.names), "putData", args, RESPONSE_TIMEOUT_S, on_response)

    def _request(self, name: str | None, op: str, **args: Any) -> Iterator[None]:
        """Sends a request to the named node or to a random one, and stores the response in `last_response`."""
        responses: list[Answer | None] = []
        self._world.ask(name or self._rng.choice(self._world.names), op, args, RESPONSE_TIMEOUT_S, responses.append)
        while not responses:
            yield
        self.last_response = responses[0]

    def _retry_until_success(self, op: str, **args: Any) -> Iterator[None]:
        yield from self._request(None, op, **args)
        while getattr(self.last_response, "status", 0) not in (200, 201):
            yield from self._request(None, op, **args)

    # ---------------------------------------------------------------- the run
    def steps(self) -> Iterator[None]:
        """Performs the run. The caller advances the virtual time at each yield."""
        world = self._world
        rng = self._rng
        world.start()
        for space in ("room", POISON_SPACE):
            yield from self._retry_until_success("putSpace", space=space)
        for _ in range(CLIENT_COUNT):
            self._start_write("room", continuously=True)
        if self._is_bug_in_rollback:
            yield from self._retry_until_success(
                "openUpdate", space=POISON_SPACE, label="v2", deadline_s=1, idempotency_key="v2"
            )
        else:
            world.after(rng.random(), partial(self._start_write, POISON_SPACE, continuously=False))
        while not self.halt_indexes:
            yield
        offline_node = None
        if len(world.names) > 2 and rng.random() < 0.4:
            offline_node = world.nodes[rng.choice(world.names)]
            offline_node.switch_off()
        yield from self._resolve_halt(offline_node)
        if offline_node is not None:
            offline_node.switch_on()
        world.add_node(NEW_NODE, SettingsFile([*world.names, NEW_NODE], join=True)).start()
        addresses = peer(NEW_NODE)
        yield from self._retry_until_success(
            "addMember", id=NEW_NODE, raft=addresses.raft, bulk=addresses.bulk, http=addresses.http
        )
        self._is_writing = False
        while len(self._write_indexes) < self._write_count:
            yield from self._transfer_if_halted()
        for name in world.names:
            yield from self._check_writes(name)

    def _resolve_halt(self, offline_node: SimNode | None) -> Iterator[None]:
        """Retries `lastgood skip` until it succeeds. Nodes may crash at any time, even during the request."""
        world = self._world
        rng = self._rng
        halt_index = min(self.halt_indexes)
        excluded_members: list[str] = []
        should_transfer = False
        while not self.resolution:
            node_name = rng.choice(world.names)
            if rng.random() < 0.1:
                victim = world.nodes[rng.choice([node_name, node_name, *world.names])]
                victim.crash(power=rng.random() < 0.5, after_effects=rng.randint(1, 8))
            yield from self._request(
                node_name, "skipEntry", entry=halt_index, copy=should_transfer, without=excluded_members
            )
            body: Any = getattr(self.last_response, "body", {})
            if body.get("action") in ("skip", "skipped_before"):
                self.resolution = "skip without" if excluded_members else "skip"
                reported_labels = [update["label"] for update in body["not_rolled_back"]]
                expected_labels = ["v2"] if self._is_bug_in_rollback else []
                if reported_labels not in (expected_labels, [""]):
                    world.bad("the update is named", str(body))
            elif body.get("action") in ("copy", "none"):
                self.resolution = "copy"
            # A refusal lists the members that have "applied" the entry, or the "silent" ones, which did not respond.
            should_transfer = "applied" in body or (should_transfer and "silent" in body)
            # The "replayed" members have lost the halt file, or crashed before they reached the entry.
            excluded_members = [*excluded_members, *body.get("replayed", ())]
            if offline_node is not None and body.get("silent") == [offline_node.name]:
                if rng.random() < 0.5:
                    excluded_members = [*excluded_members, offline_node.name]
                else:
                    offline_node.switch_on()
                    offline_node = None

    def _transfer_if_halted(self) -> Iterator[None]:
        """Requests another snapshot transfer if needed, because the entry stays in the log and can halt more nodes."""
        yield
        if self.resolution == "copy":
            yield from self._request(None, "skipEntry", entry=min(self.halt_indexes), copy=True)

    def _check_writes(self, name: str) -> Iterator[None]:
        """Checks that a node has applied each acknowledged write exactly once, and no other write."""
        for space in ("room", POISON_SPACE):
            yield from self._request(name, "getData", space=space)
            while getattr(self.last_response, "status", 0) != 200:
                yield from self._transfer_if_halted()
                yield from self._request(name, "getData", space=space)
            read: Any = getattr(self.last_response, "body", None)
            stored_offsets = {offset for offset, byte in enumerate(read.data) if byte}
            index_by_offset = {
                offset: index for (write_space, offset), index in self._write_indexes.items() if write_space == space
            }
            acked_offsets = {offset for offset, index in index_by_offset.items() if index is not None}
            abandoned_indexes = self.halt_indexes if self.resolution == "skip without" else set()
            missing_offsets = acked_offsets - stored_offsets
            lost_offsets = {offset for offset in missing_offsets if index_by_offset[offset] not in abandoned_indexes}
            if lost_offsets:
                self._world.bad("1 acknowledged", f"{name} has lost the writes {sorted(lost_offsets)} of {space}")
            was_rolled_back = space == POISON_SPACE and self._is_bug_in_rollback and self.resolution == "copy"
            refused_offsets = stored_offsets - acked_offsets
            write_count = len(stored_offsets)
            if refused_offsets or read.lvc != write_count + was_rolled_back:
                text = f"{name}: {space} has {write_count} writes at version {read.lvc}; refused: {refused_offsets}"
                self._world.bad("8 refused", text)

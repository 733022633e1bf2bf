"""One client of a simulated cluster: every request of the API that it may draw, and what it makes of the answers."""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Generator
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final

from lastgood_server.chaos.sim.cluster.answers import code_of
from lastgood_server.chaos.sim.cluster.deadlines import use_deadlines
from lastgood_server.chaos.sim.cluster.keys import use_keys
from lastgood_server.chaos.sim.cluster.locks import use_locks
from lastgood_server.chaos.sim.cluster.many import PREFIXES, use_many
from lastgood_server.chaos.sim.cluster.planned import use_planned
from lastgood_server.chaos.sim.cluster.truth import BYTES, REGISTERS
from lastgood_server.chaos.verdict.history import Op
from lastgood_server.chaos.verdict.model import PAGE, encode, offset_of
from lastgood_server.cluster.answer import Answer

if TYPE_CHECKING:
    from lastgood_server.chaos.sim.cluster.workload import Workload

Wait = Generator[Any, Any, Any]

ATTEMPTS_MAX: Final = 7
PATIENCE_S: Final = 1.2  # for one attempt, where the scenario says nothing of it
RETRY_S: Final = 3.0  # for all attempts
TRUSTING: Final = 0.3  # share of refusals that are taken at their word, where others would try again
AGAIN: Final = 0.2  # share of changes that are asked for once more, as by a client whose answer was lost
FAR_PAGE: Final = 16  # where padding goes, away from the registers


@dataclass
class Seen:
    """The clients' last view of a space, which may be outdated."""

    name: str
    lvc: int = 0
    epoch: int = 0
    snapshots: deque[int] = field(default_factory=lambda: deque(maxlen=6))
    lefts: deque[tuple[int, int]] = field(default_factory=lambda: deque(maxlen=3))  # left snapshot, its LVC
    epochs: deque[int] = field(default_factory=lambda: deque(maxlen=4))  # earlier ones
    pinned: set[int] = field(default_factory=set)


@dataclass(frozen=True)
class SimRequest:
    """One request to one node; None comes back when the connection broke or time was up."""

    node: str
    op: str
    args: dict[str, Any]
    wait_s: float = PATIENCE_S


class SimClient:
    """One client's requests. `identity`: none, a key, or a seat in its session."""

    def __init__(self, workload: Workload, rng: random.Random, home: str) -> None:
        self.work, self.rng, self._home = workload, rng, home
        self.process = workload.process()
        self._session: int | None = None
        self._seq = 0

    @property
    def home(self) -> str:
        """The node that it asks first: another one once that has left."""
        if self._home not in self.work.world.nodes:
            self._home = self.rng.choice(self.work.world.names)
        return self._home

    # ---------------------------------------------------------------- changes

    def _identity(self) -> dict[str, Any]:
        if self._session is not None:
            self._seq += 1
            return {"session": self._session, "seq": self._seq, "ack": self._seq}
        if self.rng.random() < 0.5:
            return {"idempotency_key": f"k{self.work.number()}"}
        return {}

    def open_session(self) -> Wait:
        self._session, self._seq = None, 0
        answer = yield SimRequest(self.home, "postSession", {"idempotency_key": f"k{self.work.number()}"})
        if answer is not None and answer.status == 201:
            self._session = answer.body["session"]

    def settle(self, op: str, args: dict[str, Any]) -> Wait:
        """Returns (outcome, answer). Retries under one identity until the outcome is known. Without an identity, stops
        at the first unknown outcome."""
        identity = self._identity()
        args = {**args, **identity}
        world, node, doubt = self.work.world, self.home, False
        stop_s = world.time_s + RETRY_S
        answer: Answer | None = None
        for _ in range(ATTEMPTS_MAX):
            reached = node in world.nodes and world.nodes[node].up
            answer = yield SimRequest(node, op, args, self.rng.choice(world.scenario.patience_s))
            code = code_of(answer)
            self.work.checker.counts[f"said {code or 'ok'}"] += 1
            if answer is not None and answer.status < 400:
                self.work.answers.acknowledged(answer)
                if world.scenario.history:  # members are away for long, and their clients would hardly write
                    self._home = node
                if identity and self.rng.random() < AGAIN:
                    again = yield SimRequest(self.rng.choice(world.names), op, args)
                    self.work.answers.again(op, answer, again)
                return "ok", answer
            if code in ("broken", "unknown_outcome", "internal"):
                doubt = doubt or reached
                if doubt and not identity:
                    return "info", None
            elif code == "gone" and "session" in identity:
                yield from self.open_session()
                return ("info" if doubt else "fail"), answer
            elif not answer.body["retryable"]:
                return "fail", answer
            elif not doubt and self.rng.random() < TRUSTING:
                break
            if world.time_s > stop_s or (self.work.stopped and doubt):
                break
            yield self.rng.random() * 0.15
            node = self.rng.choice(world.names)
        return ("info" if doubt else "fail"), answer

    def _change(self, kind: Any, seen: Seen, op: str, args: dict[str, Any], said: dict[str, Any]) -> Wait:
        """One change as part of the history; its answer when it happened."""
        world = self.work.world
        row = self.work.history.add(Op(self.process, kind, seen.name, said, world.time_s, node=self.home))
        outcome, answer = yield from self.settle(op, {"space": seen.name, **args})
        if outcome == "info":
            row.result = {"why": code_of(answer)}
            self.process = self.work.process()
            return None
        row.returned, row.outcome = world.time_s, outcome
        if outcome == "fail":
            is_fenced = answer is not None and "lost_token" in answer.body  # this says nothing about the epoch
            row.result = {"code": "locked" if is_fenced else code_of(answer)}
            yield from self._refresh(seen, row.result["code"])
            return None
        return row, answer.body

    def _refresh(self, seen: Seen, code: str) -> Wait:
        """A space that is not what we thought: look again, or make it anew."""
        if code == "not_found":
            yield from self.work.create(seen, None)
        elif code in ("stale_epoch", "conflict", "precondition_failed"):
            yield from self.read(seen)

    def write(self, seen: Seen, pad_bytes: int = 0, **extra_args: Any) -> Wait:
        rng, work = self.rng, self.work
        pad_bytes = pad_bytes or work.world.scenario.padding_bytes
        values = {r: work.value() for r in rng.sample(range(REGISTERS), rng.choice((1, 1, 1, 2, 3)))}
        tx_id = f"t{work.number()}"
        said: dict[str, Any] = {"values": values, "tx_id": tx_id}
        writes = [{"offset": offset_of(r), "data": encode(value)} for r, value in values.items()]
        if pad_bytes:
            writes.append({"offset": PAGE * FAR_PAGE, "data": rng.randbytes(64) * (pad_bytes // 64)})
        args: dict[str, Any] = {"writes": writes, "tx_id": tx_id, **extra_args}
        condition: dict[str, Any] = {}
        if rng.random() < 0.25:
            said["if_lvc"] = condition["lvc"] = max(0, seen.lvc - rng.choice((0, 0, 0, 1)))
        old = seen.epochs and rng.random() < 0.08
        said["epoch"] = condition["epoch"] = rng.choice(seen.epochs) if old else seen.epoch
        if rng.random() < 0.05 and not pad_bytes:
            size = rng.randint(1, REGISTERS - 1)
            args["size"] = offset_of(size)
            for register in range(size, REGISTERS):
                values[register] = 0
        if rng.random() < 0.05:
            args["if_match"] = f'"{seen.epoch}-{seen.epoch}-{seen.lvc}"'
        args["if"] = condition
        done = yield from self._change("write", seen, "postTx", args, said)
        if done is not None:
            row, body = done
            row.result = {"lvc": body["lvc"], "epoch": body["epoch"]}
            seen.lvc, seen.epoch = body["lvc"], body["epoch"]
            self.work.answers.wrote(seen.name, tx_id, body)

    def write_surely(self, seen: Seen) -> Wait:
        """One write without a condition but the epoch; whether it was acknowledged."""
        yield from self.read(seen)
        values = {0: self.work.value()}
        tx_id = f"t{self.work.number()}"
        said = {"values": values, "tx_id": tx_id, "epoch": seen.epoch}
        writes = [{"offset": offset_of(0), "data": encode(values[0])}]
        args = {"writes": writes, "tx_id": tx_id, "if": {"epoch": seen.epoch}}
        done = yield from self._change("write", seen, "postTx", args, said)
        if done is not None:
            done[0].result = {"lvc": done[1]["lvc"], "epoch": done[1]["epoch"]}
        return done is not None

    def save(self, seen: Seen, writes: list[tuple[int, Any]], size: int) -> Wait:
        """Replaces the content by bytes that end before the first register."""
        tx_id, ranges = f"t{self.work.number()}", [{"offset": offset, "data": bytes(block)} for offset, block in writes]
        args = {"writes": ranges, "size": size, "tx_id": tx_id, "if": {"epoch": seen.epoch}}
        done = yield from self._change(
            "write", seen, "postTx", args, {"values": {}, "tx_id": tx_id, "epoch": seen.epoch}
        )
        if done is not None:
            done[0].result = {"lvc": done[1]["lvc"], "epoch": done[1]["epoch"]}

    def now(self) -> Wait:
        """Returns the cluster's time; None without an answer."""
        answer = yield SimRequest(self.home, "getTime", {})
        return answer.body["at"] if answer is not None and answer.status == 200 else None

    def big(self, seen: Seen) -> Wait:
        """A transaction of more than one command."""
        yield from self.write(
            seen, pad_bytes=int(self.work.world.scenario.batch_bytes_max * self.rng.uniform(1.1, 2.5))
        )

    def snapshot(self, seen: Seen) -> Wait:
        rng = self.rng
        pin = len(seen.pinned) < 2 and rng.random() < 0.2
        args: dict[str, Any] = {"kind": rng.choice(("auto", "auto", "incremental", "full")), "pin": pin}
        if rng.random() < 0.5:
            args["label"] = rng.choice(("a", "b"))
        if rng.random() < 0.3:
            args["ttl_s"] = rng.choice((1, 1.5, 3))
        if rng.random() < 0.5:
            args["epoch"] = seen.epoch
        said = {"pin": pin, "epoch": args.get("epoch")}
        done = yield from self._change("snapshot", seen, "createSnapshot", args, said)
        if done is not None:
            row, body = done
            self._note_snapshot(row, seen, body)

    def _note_snapshot(self, row: Op, seen: Seen, body: dict[str, Any]) -> None:
        row.result = {name: body[name] for name in ("id", "lvc", "epoch", "root")}
        if body["epoch"] >= seen.epoch:
            seen.snapshots.append(body["id"])
            if body["pins"]:
                seen.pinned.add(body["id"])
        self.work.answers.snapshot(seen.name, body)

    def cut(self, seen: Seen) -> Wait:
        """One consistent cut over several spaces."""
        names = [other.name for other in self.rng.sample(self.work.spaces, min(3, len(self.work.spaces)))]
        outcome, answer = yield from self.settle("createSnapshots", {"spaces": names, "ttl_s": 2})
        if outcome == "ok":
            for body in answer.body["snapshots"]:
                self.work.answers.snapshot(body["space"], body)

    def rollback(self, seen: Seen) -> Wait:
        rng = self.rng
        reason = f"r{self.work.number()}"
        args: dict[str, Any] = {"reason": reason, "if": {"epoch": seen.epoch}}
        draw = rng.random()
        if draw < 0.35 and seen.snapshots:
            args["to"] = rng.choice(seen.snapshots)
        elif draw < 0.45:
            args["to"] = "@" + rng.choice("ab")
        elif draw < 0.6 and seen.lefts:
            args["to"] = rng.choice(seen.lefts)[0]
        else:
            args["lvc"] = max(0, seen.lvc - rng.choice((0, 1, 2, 3, 5, 8)))
        if rng.random() < 0.2:
            args["if"]["lvc"] = seen.lvc
        said: dict[str, Any] = {"reason": reason, "epoch": seen.epoch, "if_lvc": args["if"].get("lvc")}
        done = yield from self._change("rollback", seen, "postRollback", args, said)
        if done is not None:
            row, body = done
            row.result = {name: body[name] for name in ("lvc", "epoch", "from_lvc", "to_lvc")}
            said["lvc"] = body["to_lvc"]
            seen.epochs.append(seen.epoch)
            seen.lvc, seen.epoch = body["lvc"], body["epoch"]
            seen.lefts.append((body["left_snapshot"], body["from_lvc"]))

    def update(self, seen: Seen) -> Wait:
        """Opens an update, writes meanwhile, and confirms it, aborts it or leaves it to its deadline."""
        rng, work = self.rng, self.work
        group = [seen]
        label, deadline_s = f"u{work.number()}", rng.choice((0.1, 0.4, 1.0)) * rng.uniform(0.5, 1.5)
        args: dict[str, Any] = {"label": label, "deadline_s": deadline_s}
        if rng.random() < 0.5:
            op, args["space"], args["epoch"] = "openUpdate", seen.name, seen.epoch
        else:
            op, group = "openUpdates", rng.sample(work.spaces, min(rng.randint(1, 3), len(work.spaces)))
            args |= {"prefix": rng.choice(PREFIXES)} if rng.random() < 0.5 else {"spaces": [one.name for one in group]}
        end = rng.choice(("confirm", "confirm", "abort", "expire", "die"))
        if end == "die":  # the holder sends no sign of life, so it is aborted long before its deadline
            args |= {"deadline_s": 3.0, "holder": {"id": label, "lost_s": 0.5}}
        opened_s = work.world.time_s
        work.at_step()
        outcome, answer = yield from self.settle(op, args)
        if outcome == "fail":
            work.unopened.append(label)
            yield from self._refresh(seen, code_of(answer))
        if outcome != "ok":
            return
        work.answers.update(answer.body, "open")
        for _ in range(rng.choice((0, 1, 2, 4))):
            yield from self.write(rng.choice(group))
            if rng.random() < 0.3:
                yield from self._extend(answer.body, deadline_s)
        work.at_step()
        if rng.random() < 0.3:  # a race with the deadline
            yield max(0.0, opened_s + deadline_s * rng.uniform(0.9, 1.1) - work.world.time_s)
        if end in ("confirm", "abort"):
            yield from self._end_update(seen, answer.body["id"], end, one=op == "openUpdate")
        for one in group:
            yield from self.read(one)

    def _extend(self, update: dict[str, Any], deadline_s: float) -> Wait:
        """Takes in another space, or a share of all."""
        rng = self.rng
        args: dict[str, Any] = {"id": update["id"], "deadline_s": deadline_s}
        if rng.random() < 0.3:
            args |= {"spaces": [rng.choice(self.work.spaces).name], "fence": rng.random() < 0.5}
        else:
            args |= {"prefix": update.get("prefix", "s"), "percent": rng.choice((20, 50, 80, 100))}
        outcome, answer = yield from self.settle("extendUpdate", args)
        if outcome == "ok":
            self.work.answers.update(answer.body, "open")

    def _end_update(self, seen: Seen, identity: int, end: str, *, one: bool) -> Wait:
        """Confirms or aborts it, through the door of the one space or that of all."""
        args: dict[str, Any] = {"id": identity}
        if one:
            args["space"] = seen.name
        outcome, answer = yield from self.settle(f"{end}SpaceUpdate" if one else f"{end}Update", args)
        if outcome == "ok":
            self.work.answers.update(answer.body, "confirmed" if end == "confirm" else "aborted")

    def many(self, seen: Seen) -> Wait:
        """About all spaces below a prefix."""
        yield from use_many(self, seen)

    def planned(self, seen: Seen) -> Wait:
        """A rollback that the leader plans."""
        yield from use_planned(self, seen, self.rng.choice(self.work.players))

    def deadlines(self, seen: Seen) -> Wait:
        yield from use_deadlines(self, seen)

    def locks(self, seen: Seen) -> Wait:
        yield from use_locks(self, seen)

    def hold(self, heartbeat: dict[str, Any]) -> Wait:
        """Sends one heartbeat for a lease to any node, and returns whether it was acknowledged."""
        response = yield SimRequest(self.rng.choice(self.work.world.names), "holdLock", heartbeat)
        return response is not None and response.status == 200

    def keys(self, seen: Seen) -> Wait:
        """Not about a space."""
        yield from use_keys(self)

    def pin(self, seen: Seen) -> Wait:
        if not seen.snapshots:
            return
        number, pinned = self.rng.choice(seen.snapshots), bool(seen.pinned)
        op = "unpinSnapshot" if pinned and self.rng.random() < 0.6 else "pinSnapshot"
        if op == "unpinSnapshot":
            number = self.rng.choice(sorted(seen.pinned))
        outcome, _ = yield from self.settle(op, {"space": seen.name, "snapshot": str(number), "holder": "h"})
        if op == "unpinSnapshot":
            yield from self.settle(op, {"space": seen.name, "snapshot": str(number)})
            seen.pinned.discard(number)
        elif outcome == "ok":
            seen.pinned.add(number)

    def forget(self, seen: Seen) -> Wait:
        if seen.snapshots:
            args = {"space": seen.name, "snapshot": str(self.rng.choice(seen.snapshots)), "epoch": seen.epoch}
            yield from self.settle("deleteSnapshot", args)

    def drop(self, seen: Seen) -> Wait:
        """Deletes a space and makes it again under the same name, with an epoch that never was."""
        if seen.pinned:
            return
        args = {"space": seen.name, "epoch": seen.epoch}
        if seen.lvc % 3 == 1:  # the uid of a space is its first epoch
            args["if_match"] = f'"{seen.epoch}-{seen.epoch}-{seen.lvc}"'
        outcome, _ = yield from self.settle("deleteSpace", args)
        if outcome == "ok":
            seen.epochs.append(seen.epoch)
            seen.snapshots.clear()
            seen.lefts.clear()
            yield from self.work.create(seen, self.work.policy())

    def fork(self, seen: Seen) -> Wait:
        if not seen.snapshots or len(self.work.spaces) >= self.work.world.scenario.space_count + 2:
            return
        made, origin = self.work.new_space(), {"space": seen.name, "snapshot": self.rng.choice(seen.snapshots)}
        if (yield from self.work.create(made, None, **{"from": origin})):
            self.work.spaces.append(made)

    # ---------------------------------------------------------------- reads

    def _read_at(self, seen: Seen, op: str, args: dict[str, Any], *, stale: bool) -> Wait:
        node = self.home if self.rng.random() < 0.6 else self.rng.choice(self.work.world.names)
        floor = 0 if stale else self.work.checker.floor
        asked = {"space": seen.name, "consistency": "stale" if stale else "linearizable", **args}
        answer = yield SimRequest(node, op, asked, 0.8)
        if answer is None or answer.status >= 400:
            code = code_of(answer)
            if code == "not_found" and op == "getData":
                yield from self.work.create(seen, None)
            return None
        self.work.answers.fresh(node, op, answer, floor)
        return node, answer.body

    def ask_any(self, op: str, args: dict[str, Any]) -> Wait:
        """The body of a good answer of any node."""
        answer = yield SimRequest(self.rng.choice(self.work.world.names), op, args, 0.8)
        return answer.body if answer is not None and answer.status == 200 else None

    def read(self, seen: Seen) -> Wait:
        stale, called = self.rng.random() < 0.15, self.work.world.time_s
        found = yield from self._read_at(seen, "getData", {"offset": 0, "length": BYTES}, stale=stale)
        if found is not None:
            values = self.work.answers.state(*found, seen.name)
            body = found[1]
            if not stale:
                result = {"values": values, "lvc": body.lvc, "epoch": body.epoch}
                row = Op(self.process, "read", seen.name, {}, called, self.work.world.time_s, "ok", result, found[0])
                self.work.history.add(row)
            if body.epoch > seen.epoch:
                seen.epochs.append(seen.epoch)
            if body.epoch >= seen.epoch:
                seen.lvc, seen.epoch = body.lvc, body.epoch

    def past(self, seen: Seen) -> Wait:
        args = {"offset": 0, "length": BYTES, "at_lvc": max(0, seen.lvc - self.rng.choice((0, 1, 2, 4, 9)))}
        found = yield from self._read_at(seen, "getData", args, stale=self.rng.random() < 0.3)
        if found is not None:
            self.work.answers.past(*found, seen.name, args["at_lvc"])

    def snapread(self, seen: Seen) -> Wait:
        if not seen.snapshots:
            return
        number = self.rng.choice(seen.snapshots)
        args = {"snapshot": str(number), "offset": 0, "length": BYTES}
        found = yield from self._read_at(seen, "getSnapshotData", args, stale=self.rng.random() < 0.5)
        if found is not None:
            self.work.answers.snapshot_bytes(*found, seen.name, number)

    def dry_run(self, seen: Seen) -> Wait:
        args = {"space": seen.name, "lvc": max(0, seen.lvc - 2), "dry_run": True}
        yield SimRequest(self.home, "postRollback", args, 0.8)

    def wal(self, seen: Seen) -> Wait:
        found = yield from self._read_at(seen, "getWal", {"from_seq": 0, "limit": 200}, stale=self.rng.random() < 0.5)
        if found is not None:
            self.work.answers.wal(*found, seen.name)

    def look(self, seen: Seen) -> Wait:
        """Lists and figures, which at least must not fail."""
        op, args = self.rng.choice(
            (
                ("getSpace", {"space": seen.name}),
                ("listSpaces", {}),
                ("listSnapshots", {"space": seen.name}),
                ("getPages", {"space": seen.name}),
                ("getCluster", {}),
                ("listTransfers", {}),
            )
        )
        answer = yield SimRequest(self.home, op, dict(args), 0.8)
        if answer is not None and answer.status == 200 and op == "listSnapshots":
            for body in answer.body:
                self.work.answers.snapshot(seen.name, body)
                if body["reason"] == "requested" and body["id"] not in seen.snapshots and body["epoch"] == seen.epoch:
                    seen.snapshots.append(body["id"])

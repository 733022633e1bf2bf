"""Checks each answer to a client at once: the log must have gone through every state that an answer shows."""

from __future__ import annotations

from itertools import pairwise
from typing import Any

from lastgood_server.chaos.sim.cluster.checker import Checker
from lastgood_server.chaos.sim.cluster.truth import BYTES, REGISTERS, SpaceTruth
from lastgood_server.chaos.verdict.model import FIRST, PAGE, SPAN, decode
from lastgood_server.cluster.answer import Answer
from lastgood_server.node.state.space import MOMENT


def code_of(answer: Answer | None) -> str:
    """The code of a problem, `broken` for no answer, `` for a success."""
    if answer is None:
        return "broken"
    return str(answer.body["code"]) if answer.status >= 400 and isinstance(answer.body, dict) else ""


class Answers:
    """Judges answers for one run."""

    def __init__(self, checker: Checker) -> None:
        self._checker = checker
        self._truth = checker.truth
        self._roots: dict[tuple[int, int], str] = {}
        self._event_rows: dict[int, tuple[Any, ...]] = {}

    def _bad(self, invariant: str, text: str) -> None:
        self._checker.bad(invariant, text)

    def _find(self, name: str, lvc: int, epoch: int) -> SpaceTruth | None:
        """The space of that name that once stood at `lvc` in `epoch`."""
        for truth in self._truth.spaces.values():
            if truth.name == name and epoch in truth.epochs.get(lvc, ()):
                return truth
        return None

    # ---------------------------------------------------------------- changes

    def acknowledged(self, answer: Answer) -> None:
        """Records an acknowledgement. Every later linearizable read must see its change."""
        self._checker.counts["acks"] += 1
        if answer.about is not None:
            self._checker.told(answer.about.index)

    def again(self, op: str, first: Answer, second: Answer | None) -> None:
        """Checks that a repeated request with the same identity gets the same answer from any node."""
        if second is None or (second.status >= 400 and (second.body["retryable"] or second.body["code"] == "gone")):
            return
        if op == "postRollbacks" and first.body["undo"] is None:  # it had nothing to do, and so no entry has its key
            return
        said = [{k: body[k] for k in ("lvc", "epoch", "id", "tx_id", "left_snapshot") if k in (body or ())}
                for body in (first.body, second.body)]  # fmt: skip
        if second.status != first.status or said[0] != said[1]:
            self._bad("8 exactly once", f"{op} was answered {first.status} {said[0]}, again {second.status} {said[1]}")

    def wrote(self, name: str, tx_id: str, body: dict[str, Any]) -> None:
        self._checker.counts["writes"] += 1
        place = self._truth.transactions.get(tx_id)
        if place is None or place[1] != body["lvc"]:
            self._bad(
                "1 durable", f"{tx_id} on {name} was acknowledged at lvc {body['lvc']}, the log has it at {place}"
            )

    def update(self, body: dict[str, Any], state: str) -> None:
        """Checks an answer about an update: the log has opened it, and its outcome is final."""
        known = self._truth.updates.known.get(body["id"])
        if known is None or known.label != body["label"]:
            self._bad("1 durable", f"update {body['id']} {body['label']} was acknowledged, the log has {known}")
        elif body["state"] != state or (state != "open" and known.state != state):
            self._bad("6 updates", f"update {body['id']} was answered {body['state']}, the log has {known}")

    def snapshot(self, name: str, body: dict[str, Any]) -> None:
        """A snapshot is of a state that was, and has one root for ever."""
        truth = self._find(name, body["lvc"], body["epoch"])
        if body["reason"] == MOMENT:  # an older state, with the epoch in which it was prepared
            truth = self._truth.spaces.get(body["uid"])
        if truth is None or truth.uid != body["uid"] or body["lvc"] not in truth.values:
            self._bad(
                "5 snapshots", f"{name}@{body['id']} is of lvc {body['lvc']} epoch {body['epoch']}, which never was"
            )
            return
        root = body["root"]
        if root is not None and self._roots.setdefault((truth.uid, body["id"]), root) != root:
            self._bad(
                "5 snapshots", f"{name}@{body['id']} has root {root}, before {self._roots[truth.uid, body['id']]}"
            )

    # ---------------------------------------------------------------- reads

    def fresh(self, node: str, op: str, answer: Answer, floor: int) -> None:
        """A linearizable read shows at least what any client had been told before it began."""
        index = answer.about.index if answer.about is not None else getattr(answer.body, "index", None)
        if index is None:
            return
        if index < floor:
            self._bad("1 stale read", f"{node} answered {op} from entry {index}, a client had been told of {floor}")
        self._checker.told(index)

    def state(self, node: str, body: Any, name: str) -> tuple[int, ...]:
        """The registers that a read of live data shows."""
        values = decode(bytes(body.data), REGISTERS)
        self._compare(node, f"{name} at lvc {body.lvc}", values, self._find(name, body.lvc, body.epoch), body.lvc)
        return values

    def _compare(self, node: str, what: str, values: tuple[int, ...], truth: SpaceTruth | None, lvc: int) -> None:
        self._checker.counts["reads"] += 1
        if truth is None:
            self._bad("4 versions", f"{node} shows {what}, a version that never was")
        elif truth.values[lvc] != values:
            kind = "9 rot" if node in self._checker.rotten else "6 all or nothing"
            self._bad(kind, f"{node} shows {values} for {what}, it was {truth.values[lvc]}")

    def past(self, node: str, body: Any, name: str, lvc: int) -> None:
        for truth in self._truth.spaces.values():
            if truth.uid == body.uid:
                values = decode(bytes(body.data), REGISTERS)
                self._compare(
                    node, f"{name} at the past lvc {lvc}", values, truth if lvc in truth.values else None, lvc
                )
                return
        self._bad("4 versions", f"{node} shows uid {body.uid} of {name}, which never was")

    def snapshot_bytes(self, node: str, body: Any, name: str, number: int) -> None:
        truth = self._truth.spaces.get(body.uid)
        known = truth.snapshots.get(number) if truth is not None else None
        if truth is None or known is None:
            self._bad("5 snapshots", f"{node} shows {name}@{number} of uid {body.uid}, which was never taken")
            return
        values = decode(bytes(body.data), REGISTERS)
        if values != known.values or body.lvc != known.lvc:
            kind = "9 rot" if node in self._checker.rotten else "5 snapshots"
            self._bad(
                kind, f"{node} shows {values} lvc {body.lvc} in {name}@{number}, it was {known.values} lvc {known.lvc}"
            )

    def wal(self, node: str, rows: list[dict[str, Any]], name: str) -> None:
        """Before-images are what was there before, under numbers without a gap."""
        for before, row in pairwise(rows):
            if row["log_seq"] != before["log_seq"] + 1:
                self._bad(
                    "6 before-images", f"{node}: log_seq {before['log_seq']} of {name} is followed by {row['log_seq']}"
                )
        for row in rows:
            truth = self._find(name, row["lvc"], row["epoch"])
            if truth is None:
                self._bad("6 before-images", f"{node}: a record of {name} names lvc {row['lvc']} epoch {row['epoch']}")
                return
            if row["kind"] == "write":
                self._before_image(node, row, truth)

    def _before_image(self, node: str, row: dict[str, Any], truth: SpaceTruth) -> None:
        lvc = row["lvc"]
        if row["tx_id"] != truth.tx_ids.get(lvc):
            self._bad(
                "6 before-images",
                f"{node}: lvc {lvc} of {truth.name} is of {row['tx_id']}, not {truth.tx_ids.get(lvc)}",
            )
        register, rest = divmod(row["offset"] - FIRST, PAGE)
        values = truth.values.get(lvc - 1)
        if rest or not 0 <= register < REGISTERS or row["length"] != SPAN or values is None or row["offset"] >= BYTES:
            return
        image = bytes(row["before"] or b"").ljust(SPAN, b"\0")
        if image != values[register].to_bytes(8, "big") * (SPAN // 8):
            self._bad("6 before-images", f"{node}: the image before lvc {lvc} of {truth.name} is not what was there")

    def events(self, node: str, last: int, rows: list[dict[str, Any]]) -> int:
        """Numbers follow each other without a gap, but for the oldest that are kept. The newest number seen."""
        dense = last > 0
        for row in rows:
            if "seq" not in row:
                continue
            if dense and row["seq"] != last + 1:
                self._bad("2 events", f"{node} sends event {row['seq']} after {last}")
            last = row["seq"]
            facts = (row["index"], row["type"], row["space"])
            if self._event_rows.setdefault(last, facts) != facts:
                self._bad("2 events", f"{node} sends event {last} as {facts}, others as {self._event_rows[last]}")
        return last

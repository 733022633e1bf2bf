"""The simulation's reference model accepts correct state machines, and detects planted bugs in them."""

import random
from contextlib import ExitStack
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import pytest

from lastgood_server.chaos.sim.cluster.checker import Checker
from lastgood_server.chaos.sim.cluster.plants import PLANTS
from lastgood_server.chaos.sim.cluster.truth import REGISTERS
from lastgood_server.chaos.verdict.model import encode, offset_of
from lastgood_server.node.log.commands import (
    AbortUpdateOp,
    ConfirmUpdateOp,
    CreateSpaceOp,
    DeleteSnapshotOp,
    DeleteSpaceOp,
    ExtendUpdateOp,
    GrowUpdateOp,
    Key,
    LogOperation,
    OpenUpdateOp,
    PinSnapshotOp,
    RaiseLevel,
    RestoreSpaceOp,
    RollbackOp,
    RollbackSpacesOp,
    TakeSnapshotsOp,
    Tick,
    Tx,
    encode_command,
)
from lastgood_server.node.log.levels import LEVEL, Build
from lastgood_server.node.log.limits import StateLimits
from lastgood_server.node.pages.damage import LocalCorruption
from lastgood_server.node.rollback import fences
from lastgood_server.wal.checks import InvariantViolation
from tests.unit.node.rig import Rig

NAMES = ("a", "b", "ab", "ac")
PREFIXES = ("", "a", "ab")
POLICY = {"ring": 3, "lvc_delta": 7, "dirty_pages_min": 2, "dirty_ratio": 0.4}


class Load:
    """Operations as clients would send them, drawn from a seed; it looks at the first machine to know what is there."""

    def __init__(self, seed: int, rig: Rig) -> None:
        self.rng, self.rig = random.Random(seed), rig
        self.value = 0
        self.keyed: list[LogOperation] = []

    def draw(self) -> list[LogOperation]:
        operations = [self._one() for _ in range(self.rng.choice((1, 1, 1, 3)))]
        return [operation for operation in operations if operation is not None]

    def _one(self) -> Any:
        rng = self.rng
        if rng.random() < 0.1:
            return self._update()
        registry = self.rig.machine.registry
        name = rng.choice(NAMES)
        if rng.random() < 0.08:
            return self._many(name)
        space = registry.by_name.get(name)
        draw = rng.random()
        if space is None:
            return CreateSpaceOp(name, policy=dict(POLICY))
        if self.keyed and draw < 0.08:
            return rng.choice(self.keyed)
        if draw < 0.6:
            return self._tx(name, space)
        if draw < 0.75:
            return TakeSnapshotsOp(
                [name], label=rng.choice(("x", None)), ttl_ms=rng.choice((None, 300)), pin=rng.choice((None, None, "h"))
            )
        ids = list(space.snapshots)
        if draw < 0.85:
            lvc = max(space.window.from_lvc, space.lvc - rng.randint(0, 5))
            return RollbackOp(name, to_lvc=lvc, reason=f"r{self._next()}", epoch=space.epoch)
        if draw < 0.9 and ids:
            return RollbackOp(name, snapshot=str(rng.choice(ids)), reason=f"r{self._next()}")
        if draw < 0.95 and ids:
            return PinSnapshotOp(name, str(rng.choice(ids)), "h", pin=rng.random() < 0.3)
        if draw < 0.97 and ids:
            return DeleteSnapshotOp(name, str(rng.choice(ids)))
        if draw < 0.98 and ids and "f" not in registry.by_name:
            return CreateSpaceOp("f", from_space=name, from_snapshot=str(rng.choice(ids)))
        return DeleteSpaceOp(name) if draw < 0.985 else Tick()

    def _many(self, name: str) -> LogOperation:
        """Snapshots and rollbacks of all spaces below a prefix, and deleted spaces that come back."""
        rng, prefix, updates = self.rng, self.rng.choice(PREFIXES), self.rig.machine.registry.updates
        draw, newest = rng.random(), self.rig.machine.registry.bulk.seq
        if draw < 0.35:
            return TakeSnapshotsOp(prefix=prefix, label=rng.choice("xyz"), ttl_ms=rng.choice((None, None, 300)))
        if draw < 0.75:
            label = rng.choice(("@x", "@y", f"@before-rollback-{newest - 1}", f"update:{updates.seq}"))
            if label[0] == "u":
                return RollbackSpacesOp(label, rng.choice((None, prefix)), fence=rng.choice((None, *PREFIXES)))
            return RollbackSpacesOp(label, prefix)
        return DeleteSpaceOp(name) if draw < 0.85 else RestoreSpaceOp(name)

    def _update(self) -> LogOperation:
        """Opens an update over one space or several, or ends one, perhaps one that has ended or never was."""
        rng, updates = self.rng, self.rig.machine.registry.updates
        draw, number = rng.random(), rng.randint(max(1, updates.seq - 2), updates.seq + 1)
        if draw < 0.5:
            names = rng.sample(NAMES, rng.randint(1, 3))
            where: dict[str, Any] = {"prefix": rng.choice(PREFIXES)} if rng.random() < 0.5 else {"spaces": names}
            return OpenUpdateOp(f"u{self._next()}", rng.choice((40, 200, 1000)), **where)
        if draw < 0.6 and updates.open:
            return ExtendUpdateOp(number, 100, rng.sample(NAMES, 1), fence=rng.random() < 0.5)
        if draw < 0.7 and updates.open:
            return GrowUpdateOp(number, 100, rng.choice(PREFIXES), rng.choice((3_000, 6_000, 10_000)))
        return ConfirmUpdateOp(number) if draw < 0.75 else AbortUpdateOp(number)

    def _next(self) -> int:
        self.value += 1
        return self.value

    def _tx(self, name: str, space: Any) -> Tx:
        rng = self.rng
        many = rng.choice((1, 1, 2, 3))
        writes = [(offset_of(r), memoryview(encode(self._next()))) for r in rng.sample(range(REGISTERS), many)]
        tx = Tx(name, writes, tx_id=f"t{self._next()}", epoch=space.epoch if rng.random() < 0.8 else space.epoch - 1)
        if rng.random() < 0.3:
            tx.ident = Key(f"k{self._next()}", bytes(16))
            self.keyed.append(tx)
        if rng.random() < 0.3:
            tx.lvc = space.lvc
        if rng.random() < 0.1:
            tx.size = offset_of(rng.randint(1, 3))
        return tx


def play(seed: int, entries: int = 150, plant: str | None = None) -> list[tuple[str, str]]:
    """Two machines apply the same entries under the eyes of the checker; its violations.

    Two of three seeds are at the newest level, and one of these has bulk operations for more than one space.
    """
    found: list[tuple[str, str]] = []
    with ExitStack() as stack:
        if plant is not None:
            PLANTS[plant].plant(stack)
        stack.enter_context(patch.object(fences, "RECENT_FENCES_MAX", seed % 2))
        checker = Checker()
        checker.world = SimpleNamespace(time_s=0.0, bad=lambda kind, text: found.append((kind, text)))
        limits = StateLimits(events_max=40, update_spaces_max=1 if seed % 3 == 1 else 1_024)
        rigs = [Rig(limits=limits, level=1) for _ in range(2)]
        rigs[1].clock_ms = 137.0
        for number, rig in enumerate(rigs):
            node = SimpleNamespace(name=f"n{number}", replica=None)
            checker._follow(node.name, rig.machine)
            checker._wrap_apply(node, rig.machine)
        load = Load(seed, rigs[0])
        now_ms = 1000
        for number in range(entries):
            operations = load.draw() if number or seed % 3 == 0 else [RaiseLevel(Build(LEVEL, "new"))]
            now_ms += load.rng.randint(0, 60)
            raw = encode_command(operations, stamp_ms=now_ms, wall_ms=now_ms)
            try:
                for rig in rigs:
                    rig.apply_raw(raw)
            except (LocalCorruption, InvariantViolation, KeyError) as error:
                found.append(("10 halted", repr(error)))
            if found:
                return found
        for number, rig in enumerate(rigs):
            checker.compare_state(f"n{number}", rig.machine, "shows")
            checker.look_back(f"n{number}", rig.machine)
    return found


def test_model_accepts_interval_snapshot_and_rollback_in_same_entry() -> None:
    """Seed 465 of three nodes: the snapshot that was due came first, and the checker did not know."""
    found: list[tuple[str, str]] = []
    checker, rig = Checker(), Rig()
    checker.world = SimpleNamespace(time_s=0.0, bad=lambda kind, text: found.append((kind, text)))
    checker._follow("n0", rig.machine)
    checker._wrap_apply(SimpleNamespace(name="n0", replica=None), rig.machine)
    write = [(offset_of(0), memoryview(encode(1)))]
    rows: list[tuple[int, list[LogOperation]]] = [
        (1000, [CreateSpaceOp("a", policy={"interval_s": 1})]),
        (1005, [TakeSnapshotsOp(["a"])]),
        (1010, [Tx("a", write, tx_id="t1")]),
        (2500, [RollbackOp("a", to_lvc=1, reason="r1")]),
    ]
    for now_ms, operations in rows:
        rig.apply_raw(encode_command(operations, stamp_ms=now_ms, wall_ms=now_ms))
    space = rig.machine.registry.by_name["a"]
    assert [snapshot.facts.reason for snapshot in space.snapshots.values()][-2:] == ["interval", "rollback"]
    assert found == []


@pytest.mark.parametrize("seed", range(6))
def test_correct_state_machines_cause_no_violations(seed: int) -> None:
    assert play(seed) == []


@pytest.mark.parametrize(
    ("plant", "invariant"),
    [
        ("forgetful", "8 exactly once"),
        ("conditions-first", "8 exactly once"),
        ("stale-epoch", "4 stale epoch"),
        ("epoch-last", "4 stale epoch"),
        ("local-clock", "2"),
        ("pin-expires", "5 snapshots"),
        ("fork-epoch", "4 epochs"),
        ("clean-rollback", "6 rollback"),
        ("torn-tx", "6 all or nothing"),
        ("event-dropped", "2 events"),
        ("undo-skips", ("6", "10")),
        ("shared-slot", ""),
        ("own-deadline", ("2", "4", "6")),
        ("late-confirm", ("4", "6")),
        ("half-group", ("4", "6")),
        ("same-epoch", "4 versions"),
        ("opened-twice", ("6", "10")),
        ("not-covered", ("6", "10")),
    ],
)
def test_model_reports_expected_rule_for_planted_bug(plant: str, invariant: str | tuple[str, ...]) -> None:
    named = next((found[0][0] for seed in range(12) if (found := play(seed, plant=plant))), None)
    assert named is not None and named.startswith(invariant)

"""Random logs of everything that creates or removes snapshots obey the retention rule, on every node.

After each entry, an observer compares what readers see with what they saw before, and demands a reason for each
snapshot that is gone. It knows the rule, but not the rings or the bulk operations that implement it. A second node
applies the same log with restarts and a snapshot transfer. `SEEDS=500 pytest …` tries more logs.
"""

import os
from collections import Counter
from typing import NamedTuple

import pytest
from msgspec.structs import replace

from lastgood_server.node.log import commands as ops
from lastgood_server.node.log.levels import LASTING_COUNTERS, SNAPSHOT_ORIGINS, THIS_BUILD
from lastgood_server.node.log.results import SnapshotInfo, SnapshotsDone
from lastgood_server.node.rollback.catch_up import resolved
from lastgood_server.node.snapshots.take import snapshot_due_reason
from lastgood_server.node.tables import bulk
from tests.compat.random_log import NAMES, RandomLog
from tests.compat.replay import Replay
from tests.tiers import slow_after
from tests.unit.cluster.transfer.nodes import Receiver, Sender
from tests.unit.node.durable import LIMITS, DurableNode, pages, same

SEEDS = int(os.environ.get("SEEDS", "24"))
# The prefixes `a-x` and `b-` have two spaces each. `a-` and the empty prefix are above this threshold.
MODEL_LIMITS = replace(LIMITS, update_spaces_max=3)
AUTOMATIC_REASONS = {"dirty_ratio": "counters", "lvc_delta": "counters", "chain": "counters", "first": "interval"}


class SeenSnapshot(NamedTuple):
    info: SnapshotInfo
    content: int
    due_ms: int | None

    @property
    def origin(self):
        return AUTOMATIC_REASONS.get(self.info.reason, self.info.reason), self.info.label is not None


class SeenSpace(NamedTuple):
    name: str
    is_deleted: bool
    content: int
    policy: object
    counters: tuple
    snapshots: dict[int, SeenSnapshot]
    has_active_counters: bool


def content_of(heap, leaves, size):
    return hash((size, *((page, block) for page, block in sorted(pages(heap, leaves).items()) if any(block))))


class Observer(Replay):
    """Applies each operation in an entry of its own, and checks the rule after it."""

    def __init__(self):
        super().__init__()
        self.spaces = {}
        self.identities = {}  # (uid, snapshot ID) -> what that ID has denoted
        self.removal_counts = Counter()

    def apply(self, *operations):
        return [outcome for operation in operations for outcome in Replay.apply(self, operation)]

    def apply_raw(self, raw, steps=None):
        registry = self.machine.registry
        now_ms_before = registry.now_ms
        is_rule_in_force = registry.level >= SNAPSHOT_ORIGINS
        lasting_before = self.lasting_bulk_snapshots()
        (outcome,) = super().apply_raw(raw, steps)
        (operation,) = ops.decode_command(raw).operations
        before, self.spaces = self.spaces, {uid: self.look_at(space) for uid, space in registry.by_uid.items()}
        if is_rule_in_force:
            for uid, space in self.spaces.items():
                self.check_numbers(uid, space)
                if uid in before:
                    self.check_removals(operation, before[uid], space)
                    self.check_counters(operation, before[uid], space)
            if isinstance(operation, ops.TakeSnapshotsOp) and isinstance(outcome, SnapshotsDone):
                self.check_new_snapshots(operation)
                is_undisturbed = registry.now_ms == now_ms_before and lasting_before <= self.lasting_bulk_snapshots()
                if operation.kind == "temporary" and is_undisturbed:
                    assert [space.counters for space in self.spaces.values()] == [s.counters for s in before.values()]
        return [outcome]

    def lasting_bulk_snapshots(self):
        operations = self.machine.registry.bulk.operations
        return {seq for seq, operation in operations.items() if getattr(operation, "reason", "") != "temporary"}

    def look_at(self, space):
        view = resolved(self.machine.registry, space)
        snapshots = {
            snapshot.id: SeenSnapshot(
                snapshot.info(), content_of(view.heap, snapshot.leaves, snapshot.facts.size), snapshot.due_ms
            )
            for snapshot in view.snapshots.values()
        }
        view = view.clone()
        for _ in view.table.materialize_in_slices():
            pass
        content = content_of(view.heap, view.table.leaves, view.size)
        counters = (*view.context(), view.snapshot_lvc)
        view.transactions = view.policy.lvc_delta  # makes a snapshot due in this copy, if its counters are active
        is_active = snapshot_due_reason(view, self.machine.registry.limits) is not None
        return SeenSpace(view.name, view.gone is not None, content, view.policy, counters, snapshots, is_active)

    def check_numbers(self, uid, space):
        """A number always denotes the same snapshot. Only the target of a rollback is filled in after it was taken."""
        for snapshot_id, (info, content, _) in space.snapshots.items():
            identity = (info.index, info.reason, info.label, None if info.reason == "moment" else content)
            assert self.identities.setdefault((uid, snapshot_id), identity) == identity, (space.name, snapshot_id)

    def check_counters(self, operation, before, after):
        """Once active, the counters stay so. Only a space that is created anew starts without them."""
        may_be_new = before.is_deleted or isinstance(operation, ops.CreateSpaceOp)
        if self.machine.registry.level >= LASTING_COUNTERS and before.has_active_counters and not may_be_new:
            is_policy_change = before.policy.baseline != after.policy.baseline
            assert after.has_active_counters or is_policy_change, f"entry {self.index}, {operation}"

    def check_new_snapshots(self, operation):
        for space in self.spaces.values():
            is_selected = (
                space.name in operation.spaces if operation.spaces else space.name.startswith(operation.prefix)
            )
            if is_selected and not space.is_deleted:
                newest = space.snapshots[max(space.snapshots)]
                assert (newest.info.index, newest.info.label) == (self.index, operation.label), space.name
                assert newest.content == space.content, space.name

    def check_removals(self, operation, before, after):
        for snapshot_id in before.snapshots.keys() - after.snapshots.keys():
            snapshot = before.snapshots[snapshot_id]
            cause = self.cause_of_removal(operation, snapshot, before, after)
            assert cause is not None, f"entry {self.index}, {operation}, removed {snapshot.info}"
            self.removal_counts[cause] += 1

    def cause_of_removal(self, operation, snapshot, before, after):
        """Returns the sentence of the rule that permits the removal, or None."""
        info = snapshot.info
        concerns_space = getattr(operation, "space", None) == before.name
        is_named = concerns_space and getattr(operation, "snapshot", None) in (str(info.id), f"@{info.label}")
        if info.pins and not (is_named and isinstance(operation, ops.PinSnapshotOp)):
            return None
        if is_named and isinstance(operation, ops.DeleteSnapshotOp):
            return "deleted"
        if snapshot.due_ms is not None and snapshot.due_ms <= self.machine.registry.now_ms:
            return "expired"
        if info.reason == "moment" and isinstance(operation, ops.RecallSpacesOp | ops.PrepareSpacesOp):
            return "replaced"
        setting = "labelled" if info.label is not None or info.reason == "update" else "ring"
        limit = min(getattr(space.policy, setting) for space in (before, after))
        if snapshot.origin[0] == "counters" and 16 in (before.policy.ring, after.policy.ring):
            limit = min(limit, 4)  # by default, only four of the last hour are retained
        newer_count = sum(
            other.origin == snapshot.origin and other.info.id > info.id and not other.info.pins
            for other in after.snapshots.values()
        )
        if newer_count >= limit and info.reason != "temporary":
            return f"displaced {info.reason}"
        reports = [effect[-1] for effect in self.effects[-1] if "spaces.snapshot_removed" in effect]
        return "cluster limit" if any(report["taken_index"] == info.index for report in reports) else None


def add_entries(log):
    """Adds about 40 entries. Small limits are set first, also because recreated spaces have the default policy."""
    for name in log.names:
        policy = {"ring": log.rng.choice((1, 2, 3)), "labelled": log.rng.choice((1, 2, 3))}
        log.entry([ops.CreateSpaceOp(name), ops.SetPolicyOp(name, policy)])
    log.add(40)


def start_at_the_previous_level(seed):
    log = RandomLog(seed, SNAPSHOT_ORIGINS - 1, Observer())
    log.names = NAMES[:8]
    log.start(MODEL_LIMITS)
    log.audit_chance = 0

    def pinned_snapshots():
        return ops.TakeSnapshotsOp(**log.spaces(), label="v1", pin=log.maybe("default"), ttl_ms=log.maybe(3_000))

    frequent = [log.snapshots, log.snapshots, pinned_snapshots, log.open_update, log.end_update, log.rollback_many]
    log.weights += [sum(log.weights) * log.rng.uniform(0.1, 0.4) for _ in frequent]
    log.kinds += frequent
    return log


@pytest.mark.parametrize("seed", slow_after(2, range(SEEDS)))
async def test_snapshots_obey_the_retention_rule(world, tmp_path, calls, monkeypatch, seed):
    monkeypatch.setattr(bulk, "OPERATIONS_MAX", (4, 8, 256)[seed % 3])
    log = start_at_the_previous_level(seed)
    observer = log.replay
    node = DurableNode(str(tmp_path / "first"), [], level=1)

    def follow(follower):
        for raw in observer.raws[len(follower.log) :]:
            follower.apply_raw(raw)
        same(follower, observer)

    add_entries(log)
    log.entry([ops.RaiseLevel(THIS_BUILD)])
    log.enable_kinds_of(SNAPSHOT_ORIGINS)
    log.weights[-2] = sum(log.weights) / 10  # temporary snapshots
    for _ in range(3):
        add_entries(log)
        follow(node)
        node.checkpoint()
        node.close()
        node = DurableNode(str(tmp_path / "first"), node.log, level=1)
        follow(node)

    receiver = Receiver(tmp_path / "second", calls)
    await receiver.install(Sender(node, calls, world), 10)
    receiver.node.log[:] = node.log
    add_entries(log)
    follow(receiver.node)
    assert observer.removal_counts["displaced requested"] > 0, observer.removal_counts

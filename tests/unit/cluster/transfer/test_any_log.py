"""After any log, both a restart and a snapshot transfer reproduce the state, with correct page reference counts.

The reference is the state machine of `RandomLog`, which never restarts. `SEEDS=200` tries more logs.
"""

import os
from collections import Counter
from typing import get_args

import pytest
from msgspec.structs import replace

from lastgood_server.node.log import commands as ops
from lastgood_server.node.log.results import Refusal, Replayed
from lastgood_server.node.rollback import fences
from lastgood_server.node.tables import authors
from tests.compat.random_log import RandomLog
from tests.compat.replay import Replay
from tests.tiers import slow_after
from tests.unit.cluster.transfer.nodes import Receiver, Sender, assert_only_windows_live
from tests.unit.node.durable import LIMITS, DurableNode, same
from tests.unit.node.references import check_references

pytestmark = pytest.mark.promise(of="replicas")
SEEDS = range(int(os.environ.get("SEEDS", "8")))
NOT_GENERATED = {
    ops.Configure: "consensus builds it from the previous configuration; the simulation of members covers it",
}
ATTEMPTS_MAX = 20


class CountingReplay(Replay):
    """Records the results of each entry, and counts the operations that were not refused, by type."""

    def __init__(self):
        super().__init__()
        self.results = []
        self.accepted = Counter()

    def apply_raw(self, raw, steps=None):
        results = super().apply_raw(raw, steps)
        self.results.append(results)
        for operation, result in zip(ops.decode_command(raw).operations, results, strict=True):
            self.accepted[type(operation)] += not isinstance(result, Refusal | Replayed)
        return results


def test_random_logs_contain_every_type_of_operation():
    missing = set(get_args(ops.LogOperation)) - NOT_GENERATED.keys()
    log = RandomLog(0, replay=CountingReplay()).start()
    for _ in range(300):
        for generate in log.rng.sample(log.kinds, len(log.kinds)):
            log.entry([generate()])
        missing -= set(+log.replay.accepted)
        if not missing:
            break
    assert not missing, "generate these operations in RandomLog, or state the reason in NOT_GENERATED"


class Follower:
    """A node that follows a random log, and is compared with the reference."""

    def __init__(self, log, directory, node):
        self.log = log
        self.directory = directory
        self.node = node

    def catch_up(self):
        self.node.machine.registry.spaces.objects_max = self.log.rng.choice((0, 2, 100))  # the others are packed
        for expected in self.log.replay.results[len(self.node.log) :]:
            assert self.log.step(self.node) == expected

    def restart(self):
        self.node.close()
        self.node = DurableNode(str(self.directory), self.node.log)
        same(self.node, self.log.replay)


def settle(log):
    """Makes every space writable and completes its pending work, which would mark it for the next checkpoint."""
    log.entry([ops.CreateSpaceOp(name) for name in log.names])
    log.entry([ops.TakeOverOp(name, leave=True) for name in log.names])
    log.entry([ops.SetPolicyOp(name, {"conditional": 0}) for name in log.names])


def add_accepted_operation(log, generate):
    """Adds operations of one kind until one is accepted, if the state allows that."""
    for _ in range(ATTEMPTS_MAX):
        log.entry([generate()])
        if not isinstance(log.replay.results[-1][0], Refusal | Replayed):
            return


@pytest.mark.parametrize("seed", slow_after(1, SEEDS))
async def test_restart_and_transfer_reproduce_the_state(world, calls, tmp_path, monkeypatch, seed):
    monkeypatch.setattr(authors, "AUTHORS_MAX", 2)
    monkeypatch.setattr(fences, "RECENT_FENCES_MAX", 0)
    # With two spaces per update at most, operations on a prefix become bulk operations.
    limits = replace(LIMITS, update_spaces_max=2) if seed % 2 else replace(LIMITS, undo_bytes_total=1 << 20)
    log = RandomLog(seed, replay=CountingReplay()).start(limits)
    log.audit_chance = 0
    follower = Follower(log, tmp_path / "first", DurableNode(str(tmp_path / "first"), []))
    kinds = list(dict.fromkeys(log.kinds))
    log.rng.shuffle(kinds)
    for turn, generate in enumerate(kinds):
        follower.catch_up()
        if turn % 12 == 0:
            check_references(follower.node.heaps)
            follower = await transfer(follower, tmp_path / f"receiver-{turn}", world, calls)
        log.add(3)
        if seed % 2 == 0:
            settle(log)
        follower.catch_up()
        # The operation is alone between two checkpoints, so no other hides a change that it fails to mark.
        follower.node.checkpoint()
        add_accepted_operation(log, generate)
        follower.catch_up()
        follower.node.checkpoint()
        if turn % 12 == 0:  # the receiver has now changed pages that it shares
            check_references(follower.node.heaps)
        follower.restart()
    follower.node.close()


async def transfer(sender, directory, world, calls):
    """Transfers the state to a node that has some beginning of the log, and returns that node."""
    log = sender.log
    entries = sender.node.log
    receiver = Receiver(directory, calls, entries[: log.rng.choice((0, len(entries) // 2))])
    await receiver.install(Sender(sender.node, calls, world), len(entries))
    receiver.node.log[:] = entries
    check_references(receiver.node.heaps)
    assert_only_windows_live(receiver.node)
    same(receiver.node, log.replay)
    return Follower(log, directory, receiver.node)

"""Runs a node with a planted (deliberately injected) bug, to prove that the checks of real clusters detect it.

python -m lastgood_server.chaos.planted NAME --config FILE
python -m lastgood_server.chaos.planted NAME COMMAND...    (runs the command line with the bug)
"""

import runpy
import sys
from collections.abc import Iterator
from typing import Any, Final

import numpy as np
from msgspec.structs import replace

from lastgood_server import main
from lastgood_server.chaos.drill import FILL_SPACE
from lastgood_server.chaos.sim.cluster import plants
from lastgood_server.chaos.sim.cluster.patches import Patches
from lastgood_server.cluster.consensus.replica import PeerStatus
from lastgood_server.cluster.storage.disk_space import DiskMonitor
from lastgood_server.cluster.transfer.fetcher import Fetcher
from lastgood_server.cluster.transfer.manifest import Manifest
from lastgood_server.cluster.transfer.receiver import Receiver
from lastgood_server.cluster.transfer.slot_pool import SlotPool
from lastgood_server.cluster.transfer.store import TransferStore
from lastgood_server.node.apply import applier
from lastgood_server.node.apply.applier import Applier
from lastgood_server.node.archive import records, runs
from lastgood_server.node.archive.run import is_same_state
from lastgood_server.node.log.commands import JointTx, Tx, decode_command, encode_command
from lastgood_server.node.log.results import Refusal
from lastgood_server.node.machine import StateMachine
from lastgood_server.node.pages.digest import page_digest
from lastgood_server.node.pages.page_table import slot_of
from lastgood_server.node.state.registry import Registry
from lastgood_server.node.writes import small_writes
from lastgood_server.node.writes.locks import check_fence
from lastgood_server.tools.cli.backups import backup_run
from lastgood_server.wal.undo_log import Extent

DIVERGING_TX_PREFIX: Final = "differs-"


def state_differs(patches: Patches) -> None:
    """The node writes zeros instead of the data of transactions whose ID starts with `DIVERGING_TX_PREFIX`."""
    apply = StateMachine.apply

    def apply_zeroed(self: StateMachine, index: int, term: int, raw: bytes | memoryview) -> Any:
        return apply(self, index, term, _zero_marked_writes(raw))

    patches.set(StateMachine, "apply", apply_zeroed)


def _zero_marked_writes(raw: bytes | memoryview) -> bytes | memoryview:
    command = decode_command(raw)
    for operation in command.operations:
        if isinstance(operation, Tx) and (operation.tx_id or "").startswith(DIVERGING_TX_PREFIX):
            operation.writes = [(offset, memoryview(bytes(len(block)))) for offset, block in operation.writes]
    return encode_command(
        command.operations, stamp_ms=command.stamp_ms, wall_ms=command.wall_ms, is_disk_full=command.is_disk_full
    )


def wrong_page(patches: Patches) -> None:
    """A snapshot transfer leaves a wrong last page in `FILL_SPACE`, with a matching checksum."""
    finish = Fetcher._finish

    def finish_and_corrupt(self: Fetcher, run: Any) -> None:
        finish(self, run)
        space = self._machine.registry.by_name[FILL_SPACE]
        heap = space.table.heap
        slot = slot_of(space.table.leaves, space.pages - 1)
        page = heap.page(slot)
        page[-1] ^= 1
        heap.digests[slot] = list(page_digest(page))

    patches.set(Fetcher, "_finish", finish_and_corrupt)


def transfer_restarts(patches: Patches) -> None:
    """After each interruption, a snapshot transfer requests all pages again, and does not report them as resent."""
    got_manifest = Receiver.got_manifest
    plan = TransferStore._plan

    def begin_new_round(self: Receiver, manifest: Manifest) -> None:
        if self.manifest is not None and self.needs_link:
            self.manifest = None
            self.resumes += 1
        got_manifest(self, manifest)

    def plan_all_pages(self: TransferStore, wanted_digests: dict[int, np.ndarray]) -> Any:
        for pool in self._pools.values():
            pool.verified[:] = False
        return plan(self, wanted_digests)

    patches.set(Receiver, "got_manifest", begin_new_round)
    patches.set(TransferStore, "_plan", plan_all_pages)


def transfer_skips_pages(patches: Patches) -> None:
    """A snapshot transfer marks the last page of each response as verified without writing it."""
    write = SlotPool.write

    def skip_last_page(self: SlotPool, ordinals: np.ndarray, pages: memoryview) -> None:
        write(self, ordinals[:-1], pages[: -self.heap.page_size])
        self._mark_verified(ordinals[-1:])

    patches.set(SlotPool, "write", skip_last_page)


def half_a_trade(patches: Patches) -> None:
    """The first part of an atomic save is applied even if another part is refused."""
    joint_tx = Applier._joint_tx

    def apply_first_part(self: Applier, joint: JointTx, position: int) -> Iterator[Any]:
        for result in joint_tx(self, joint, position):
            if isinstance(result, Refusal):
                list(joint_tx(self, replace(joint, parts=joint.parts[:1]), position))
            yield result

    patches.set(Applier, "_joint_tx", apply_first_part)


def closed_room_fails_backup(patches: Patches) -> None:
    """A backup run treats a space that was deleted during the run as a failure."""

    async def exists(*_: Any) -> bool:
        return True

    patches.set(backup_run, "_exists", exists)


def lost_pieces(patches: Patches) -> None:
    """At the end of an undo segment, the archive drops the first pieces of a change and then fails on the rest.

    The original bug affected only segments from before a restart, which a short run may never have to read.
    """
    read = records.UndoLogReader.read

    def read_or_drop_pieces(self: records.UndoLogReader, extent: Extent) -> Extent | None:
        rest = None
        try:
            rest = read(self, extent)
        finally:
            if rest is None:
                self._pieces = []
        return rest

    patches.set(records.UndoLogReader, "read", read_or_drop_pieces)
    patches.set(records, "_is_well_formed", lambda blob: True)


def eager_purge(patches: Patches) -> None:
    """The leader purges the deleted spaces as soon as any disk is full."""

    def purge_if_any_disk_is_full(self: DiskMonitor, voting_peers: list[PeerStatus]) -> None:
        disks = [self.local_disk, *(peer.follower_status.disk for peer in voting_peers if peer.follower_status)]
        if any(disk.full for disk in disks):
            self._purge()

    patches.set(DiskMonitor, "_purge_if_necessary", purge_if_any_disk_is_full)


def recovery_drops_changes(patches: Patches) -> None:
    """The archive silently drops the changes of a small space if a forced recovery and further changes follow them."""
    new_sequences = runs._new_sequences

    def sequences_since_recovery(all_records: records.Records, copies: Any, archived_versions: Any) -> Any:
        return [
            (uid, changes, state)
            for uid, changes, state in new_sequences(all_records, copies, archived_versions)
            if is_same_state(int(changes.metadata[-1, records.LVC]), copies[uid].lvc)
            or records.is_large(changes.metadata).any()
        ]

    patches.set(runs, "_new_sequences", sequences_since_recovery)


def fence_accepts_former_holder(patches: Patches) -> None:
    """A write with the token of a lock is applied if anybody holds that lock."""

    def check_any_holder(registry: Registry, position: int) -> Refusal | None:
        names = registry.locks.entry_fences.get(position, {})
        return None if all(map(registry.lock_token, names)) else check_fence(registry, position)

    for module in (applier, small_writes):
        patches.set(module, "check_fence", check_any_holder)


PLANTS: Final = {name: plant.apply for name, plant in plants.PLANTS.items()} | {
    "state-differs": state_differs,
    "wrong-page": wrong_page,
    "transfer-restarts": transfer_restarts,
    "transfer-skips-pages": transfer_skips_pages,
    "half-a-trade": half_a_trade,
    "closed-room-fails-backup": closed_room_fails_backup,
    "lost-pieces": lost_pieces,
    "eager-purge": eager_purge,
    "open-fence": fence_accepts_former_holder,
    "recovery-drops-changes": recovery_drops_changes,
}


if __name__ == "__main__":
    PLANTS[sys.argv.pop(1)](Patches())
    if sys.argv[1] != "--config":
        sys.argv[0] = "lastgood"
        main()
    runpy.run_module("lastgood_server.cluster.node_main", run_name="__main__", alter_sys=True)

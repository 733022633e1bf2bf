"""A state machine on real storage, with a list as its journal, for tests of checkpoints and recovery."""

import gc
import math
from collections.abc import Callable

import msgspec

from lastgood_server.node.checkpoint.checkpointer import Checkpointer
from lastgood_server.node.checkpoint.recovery import open_storage
from lastgood_server.node.log.commands import (
    RaiseLevel,
    encode_command,
)
from lastgood_server.node.log.levels import FIRST_BUILD, LEVEL, THIS_BUILD, Build
from lastgood_server.node.log.limits import StateLimits
from lastgood_server.node.machine import SlicedEntry, StateMachine
from lastgood_server.node.pages.heap import HeapSet
from lastgood_server.node.pages.page_table import LEAF_PAGES, read_leaves
from lastgood_server.node.state.image import BLOB
from lastgood_server.node.state.space_cache import DeletedName
from lastgood_server.wal.disk import RealDisk
from lastgood_server.wal.frame import NO_INCARNATION
from lastgood_server.wal.undo_log import UndoConfig
from tests.unit.node.rig import HEAP_OPTIONS, reject_lower_level

LIMITS = StateLimits(
    undo_bytes_total=60_000, undo_records_max=20, events_max=30, key_ttl_ms=4_000, session_idle_ms=9_000,
    stage_ttl_ms=5_000, chain_max=4, updates_kept_max=4,
)  # fmt: skip
UNDO = UndoConfig(segment_bytes=16_384, buffer_bytes=4_096)
AHEAD_MS = 1_000_000  # by which the wall clock is ahead of replicated time


def no_fault(step: str) -> None:
    """Nothing fails."""


class DurableNode:
    """Opens what is in `folder`, replays `log` after the checkpoint. `tasks` wait until `work` runs them.

    On a new node with an empty log, the first entry raises the feature level to `level`, unless that is 1.
    """

    def __init__(
        self,
        folder: str,
        log: list[bytes],
        *,
        disk=None,
        fault: Callable[[str], None] = no_fault,
        checkpoint_directory=None,
        limits: StateLimits = LIMITS,
        build: Build = THIS_BUILD,
        level: int = LEVEL,
        owner: bytes = NO_INCARNATION,
    ) -> None:
        self.log = log
        self.disk = disk or RealDisk()
        self.disk.makedirs(folder)
        self.disk.makedirs(f"{folder}/heap")
        self.heaps = HeapSet(self.disk, f"{folder}/heap", **HEAP_OPTIONS)
        self.storage = open_storage(
            self.disk, folder, self.heaps, undo_config=UNDO, ballast_bytes=0, fault=fault,
            checkpoint_directory=checkpoint_directory, build=build, incarnation=owner,
        )  # fmt: skip
        self.machine = StateMachine(
            heaps=self.heaps,
            undo=self.storage.undo,
            submit=lambda task: task(),
            monotonic_ms=lambda: 0.0,
            limits=limits,
        )
        self.tasks: list[Callable[[], None]] = []
        self.posted: list[Callable[[], None]] = []
        self.durable: list[int] = []
        self.fatal: list[BaseException] = []
        if self.storage.recovered_state is not None:
            self.machine.restore(self.storage.recovered_state)
        self.checkpointer = Checkpointer(
            machine=self.machine, storage=self.storage, term_at=lambda index: 1, submit=self.tasks.append,
            post=self.posted.append, monotonic_ms=lambda: 0.0,
            on_durable=lambda base, seconds: self.durable.append(base.index), on_fatal=self.fatal.append, fault=fault,
        )  # fmt: skip
        self.replayed = len(log) - self.machine.applied_index
        for index in range(self.machine.applied_index, len(log)):
            self._apply(index + 1, log[index])
        self.initial_level = FIRST_BUILD.level if self.machine.applied_index else level
        if self.initial_level > FIRST_BUILD.level:
            self.apply(RaiseLevel(THIS_BUILD._replace(level=level)), now_ms=0)

    def apply(self, *operations, now_ms: int):
        reject_lower_level(operations, self.initial_level)
        return self.apply_raw(encode_command(operations, stamp_ms=now_ms, wall_ms=now_ms + AHEAD_MS))

    def apply_raw(self, raw: bytes):
        self.log.append(raw)
        return self._apply(len(self.log), raw)

    def _apply(self, index: int, raw: bytes):
        answer = self.machine.apply(index, 1, raw)
        while isinstance(answer, SlicedEntry):
            answer = answer.step(1e9) or answer
        self.machine.poll()
        return answer

    def work(self) -> None:
        """The thread does what waits, and the loop hears of it."""
        while self.tasks or self.posted:
            (self.tasks or self.posted).pop(0)()
        if self.fatal:
            raise self.fatal[0]

    def checkpoint(self) -> bool:
        started = self.checkpointer.start()
        self.work()
        return started

    def close(self) -> None:
        """As a killed process leaves it: nothing more is written, nothing synced."""
        self.storage.store.close()
        self.storage.undo.close()
        self.storage.recovered_state = None
        gc.collect()


def everything(node: DurableNode) -> dict[str, object]:
    """All replicated state as plain values, without what is local (slots, blobs, positions, roots)."""
    machine = node.machine
    registry = machine.registry
    spaces = {}
    for uid, space in registry.by_uid.items():
        snapshots = {}
        name = space.name if registry.spaces.uids.get(space.name) == uid else DeletedName(space.name, uid)
        for identity, snapshot in space.snapshots.items():
            body = pages(space.heap, snapshot.leaves)
            snapshots[identity] = (snapshot.info(), snapshot.after, snapshot.due_ms, body, rows(snapshot.leaves))
        spaces[name] = (
            space.info(), space.context(), space.interval_due_ms, space.snapshot_seq, space.snapshot_lvc, space.log_seq,
            machine.read(name, 0, None).data, rows(space.table.leaves), snapshots, space.labels,
            {name: ids[:] for name, ids in space.snapshot_ids_by_ring.items() if ids},
            space.removed_labels, space.last_change(),
            [(entry.key, entry.counted) for entry in map(space.window.entry, range(len(space.window)))],
            {lvc: (rows(leaves), pages(space.heap, leaves)) for lvc, leaves in space.window.retained.items()},
            machine.wal(name, limit=1000),
        )  # fmt: skip
    book = registry.idempotency
    return {
        "meta": (registry.applied_index, registry.now_ms, registry.epoch_counter, registry.cluster_id, registry.limits),
        "spaces": spaces,
        "keys": {key: (row.fingerprint, row.result, row.due_ms) for key, row in book.keys.items()},
        "expiry of keys": (book.rows, [book.keys[key].due_ms for key in (*book._order, *book._put_order)]),
        "sessions": {number: (s.ack, s.used_ms, s.results) for number, s in sorted(book.sessions.items())},
        "stages": {name: (stage.due_ms, stage.parts) for name, stage in sorted(registry.stages.stages.items())},
        "updates": (
            registry.updates.seq,
            registry.updates.chain,
            machine.update_reader.list_newest(None),
            registry.updates.next_due_ms,
        ),
        "events": (registry.events.seq, registry.events.dropped, machine.events(0, limit=10_000)),
        "authors": (registry.authors.seq, registry.authors.checksum),
        "fences": list(registry.bulk.fences),
        "undo": (registry.undo_index.bytes, registry.undo_index.retained_bytes, registry.undo_index.meta),
        "level": (registry.level, registry.lineage, registry.has_atomic_saves, registry.purged_ms, registry.kv.meta),
        "deleted": (
            registry.deleted_spaces[:],
            {name: rows[:] for name, rows in registry.deleted_by_name.items()},
            registry.deleted_bytes,
            dict(registry.covered_deletions),
            registry.covered_bytes,
        ),
        **{
            f"table {name}": {
                key: msgspec.msgpack.decode(msgspec.msgpack.encode(table.find(key))) for key in table.names()
            }
            for name, table in registry.tables.items()
            if name != BLOB.name
        },
        "followed": {
            uid: (s.seen, s.taken, s.gone, s.previous_settings, s.window.first_lvc)
            for uid, s in registry.by_uid.items()
        },
    }


def pages(heap, leaves) -> dict[int, bytes]:
    """Returns the content of each page that is present."""
    numbers = [LEAF_PAGES * number + int(entry) for number, leaf in leaves.items() for entry in leaf.slots.nonzero()[0]]
    return {
        page: bytes(read_leaves(heap, leaves, page * heap.page_size, (page + 1) * heap.page_size)) for page in numbers
    }


def rows(leaves) -> dict[int, tuple[object, ...]]:
    """Versions, marks and presence of each leaf that says anything."""
    found = {}
    for number, leaf in sorted(leaves.items()):
        row = (leaf.versions.tolist(), leaf.marks.tolist(), (leaf.slots != 0).tolist())
        if any(row[0]) or any(row[1]) or any(row[2]):
            found[number] = row
    return found


def same(found: DurableNode, expected: DurableNode) -> None:
    left, right = everything(found), everything(expected)
    for part in left:
        assert left[part] == right[part], first_difference(left[part], right[part], part)


def first_difference(left, right, path: str) -> str:
    if isinstance(left, list | tuple) and isinstance(right, list | tuple):
        return first_difference(dict(enumerate(left)), dict(enumerate(right)), path)
    if isinstance(left, dict) and isinstance(right, dict):
        for key in left | right:
            if left.get(key) != right.get(key):
                return first_difference(left.get(key), right.get(key), f"{path}/{key}")
    return f"{path}: {left!r:.1000} != {right!r:.1000}"


class Looks(dict):
    """Counts the blobs that somebody looks at."""

    count = 0
    lowest = math.inf

    def __getitem__(self, number):
        self._look(number)
        return super().__getitem__(number)

    def get(self, number):
        self._look(number)
        return super().get(number)

    def _look(self, number):
        self.count += 1
        if number in self:
            self.lowest = min(self.lowest, number)

    def items(self):
        for item in super().items():
            self.count += 1
            yield item

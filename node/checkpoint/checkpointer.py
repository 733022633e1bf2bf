"""Checkpoints: durable images of the state machine at one index, taken while writes go on.

Recovery relies on the following order. First a freeze on the event loop, which only takes references. Then, in a
thread: hash, sync heaps and undo log, commit one LMDB transaction. Back on the loop, the previous checkpoint is
released: its slots may be reused, dead segments of the undo log are dropped, and the host hears that the journal may be
cut. So whenever the power fails, the newest committed checkpoint refers only to slots that nobody has written since,
and to undo records that still exist.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final

import msgspec
from blake3 import blake3

from lastgood_server.node.checkpoint.ledger import CheckpointPlan, Ledger
from lastgood_server.node.checkpoint.rows import U64_PAIR, WINDOW, WindowRow, decode, unseal
from lastgood_server.node.checkpoint.store import Ballast, CheckpointTarget, NoRoom, no_fault
from lastgood_server.node.log.levels import PACKED_SPACES
from lastgood_server.node.machine import StateMachine
from lastgood_server.node.pages.digest import DIGEST_BYTES, DigestTable
from lastgood_server.node.pages.page_table import Leaves
from lastgood_server.node.state.audit import space_digest
from lastgood_server.node.state.image import Base, FrozenState, SpaceImage, digested
from lastgood_server.node.state.packed import AnyImage, Packed, packed_digest, stored_images
from lastgood_server.node.state.registry import Registry
from lastgood_server.node.state.roots import hash_leaf
from lastgood_server.node.undo.record import without_holes
from lastgood_server.node.undo.window import UndoCompactor
from lastgood_server.wal.checks import FailStop, invariant
from lastgood_server.wal.undo_log import OFFSET_BITS, UndoLog, UndoMark

Task = Callable[[], None]

LET_GO_SPACES_MAX: Final = 1_000  # a thread frees frozen states of more spaces


@dataclass
class Storage:
    """The durable parts below one state machine, as `node.checkpoint.recovery.open_storage` makes them.

    `recovered` is the state of the newest durable checkpoint, until a machine has taken it over.
    """

    store: CheckpointTarget
    undo: UndoLog
    ballast: Ballast
    ledger: Ledger
    base: Base | None
    recovered: FrozenState | None


class CheckpointRun:
    """A checkpoint, or an install, that is being written."""

    def __init__(self, frozen: FrozenState, base: Base, mark: UndoMark, dead: list[int], started_ms: float) -> None:
        self.frozen = frozen
        self.base = base
        self.mark = mark
        self.dead = dead
        self.started_ms = started_ms
        self.ledger: Ledger | None = None  # set when another ledger takes over
        self.content: ContentDigest | None = None  # as well
        self.anew = False  # all rows go to a new file


class InstallRun(CheckpointRun):
    """An install of a state from another node. `commit_install` makes the state in memory that replaces the old one."""

    registry: Registry
    thinner: UndoCompactor


class Checkpointer:
    """Takes checkpoints of one machine. All calls on the loop thread; `submit` runs the slow part on a worker thread.

    Calls `on_durable(base, seconds)` on the loop after each checkpoint: the journal may then be cut at `base.index`.
    Calls `on_fatal` with errors that must end the process. Calls `fault` with the name of each step, for tests.
    """

    def __init__(
        self,
        *,
        machine: StateMachine,
        storage: Storage,
        term_at: Callable[[int], int | None],
        submit: Callable[[Task], object],
        post: Callable[[Task], object],
        monotonic_ms: Callable[[], float],
        on_durable: Callable[[Base, float], None],
        on_fatal: Callable[[BaseException], None],
        fault: Callable[[str], None] = no_fault,
    ) -> None:
        self.machine = machine
        self.storage = storage
        self.running = False
        self.failures = 0  # checkpoints that found no room, since the start
        self._term_at = term_at
        self._submit = submit
        self._post = post
        self._monotonic_ms = monotonic_ms
        self._on_durable = on_durable
        self._on_fatal = on_fatal
        self._fault = fault
        self._content = ContentDigest(storage.recovered.known.copy() if storage.recovered is not None else None)
        self._needed: list[object] = []  # images that only the durable checkpoint still needs, with their pages
        storage.recovered = None
        book = machine.registry.book
        blobs = ((number, blob.pieces) for number, blob in book.blobs.items())
        self._compactor = UndoCompactor(storage.undo, blobs, book.next_blob)
        self._dead: set[int] = set()  # undo segments to drop
        self._whole_next = False
        self.anew = False  # stored rows are damaged: the next checkpoint writes the whole state to a new file

    @property
    def base(self) -> Base | None:
        """The newest durable checkpoint."""
        return self.storage.base

    # ------------------------------------------------------------ taking one

    def start(self) -> bool:
        """Begins a checkpoint of the present state. Returns False if one is running or nothing was applied since the
        last.

        Must not be called during a SlicedEntry. Ends with a call of `on_durable`, or raises `failures` by one.
        """
        index = self.machine.applied_index
        base = self.storage.base
        if self.running or index == 0 or (base is not None and base.index >= index and not self.anew):
            return False
        prev_term = self._term_at(index - 1) if index > 1 else 0
        invariant(prev_term is not None, "the journal keeps the entry before the last applied one", index=index)
        started_ms = self._monotonic_ms()
        self._compactor.compact(self.machine.registry.book)
        frozen = self.machine.freeze()
        self._needed += frozen.replaced
        frozen.replaced.clear()
        if self.wants_whole:
            frozen = self.machine.freeze(whole=True)  # the last checkpoint's differences are lost
        undo = self.storage.undo
        base = Base(index, frozen.meta.applied_term, index - 1, prev_term or 0, b"")
        dead = [segment for segment in undo.dead_segments() if segment not in self._dead]
        run = CheckpointRun(frozen, base, undo.mark(), dead, started_ms)
        run.anew, self.anew = self.anew, False
        self.running = True
        self._submit(lambda: self._work(run))
        return True

    def _work(self, run: CheckpointRun) -> None:
        """Writes the checkpoint and posts exactly one outcome. Worker thread."""
        try:
            self._make_durable(run)
        except NoRoom:
            self._post(lambda: self._found_no_room(run))
        except BaseException as error:
            fatal = error
            self._post(lambda: self._on_fatal(fatal))
        else:
            self._post(lambda: self._finish(run))

    def _make_durable(self, run: CheckpointRun, *, replace: bool = False) -> None:
        self._fault("frozen")
        storage = self.storage
        content = run.content = ContentDigest() if replace else self._content
        digest = content.of(run.frozen)
        if not run.base.digest:
            run.base = msgspec.structs.replace(run.base, digest=digest)
        self._fault("hashed")
        try:
            heaps = self.machine.registry.heaps
            heaps.write_back()
            heaps.sync()
        except OSError as error:
            raise FailStop("the heaps cannot be made durable", error=str(error)) from error
        self._fault("heaps synced")
        storage.undo.sync(run.mark)
        self._fault("undo synced")
        replace = replace or run.anew
        ledger = Ledger(storage.ledger.next_leaf_id) if replace else storage.ledger
        plan = CheckpointPlan(ledger, run.frozen, content.packed, self._columns_of, replace=replace)
        self._commit(plan, run)
        plan.settle()
        run.ledger = ledger

    def _commit(self, plan: CheckpointPlan, run: CheckpointRun) -> None:
        store, ballast = self.storage.store, self.storage.ballast
        write = store.write_anew if run.anew else store.write
        try:
            write(lambda: plan.tables(run.base, run.mark.tail))
        except NoRoom:
            if not ballast.held_bytes:
                raise
            ballast.release()  # the ballast is for this case: a checkpoint frees more than it takes
            write(lambda: plan.tables(run.base, run.mark.tail))
        ballast.hold()

    def _columns_of(self, uid: int, start: int) -> tuple[bytes, ...]:
        store, key = self.storage.store, U64_PAIR.pack(uid, start)
        row = store.get(WINDOW, key)
        invariant(row is not None, "the ledger knows what is stored", uid=uid, start=start)
        columns: tuple[bytes, ...] = decode(unseal(store.path, WINDOW, key, row or b""), WindowRow, store.path).columns
        return columns

    def _finish(self, run: CheckpointRun) -> None:
        """Releases the previous checkpoint after the commit, not earlier. Loop thread."""
        storage = self.storage
        storage.base, storage.undo.durable_tail = run.base, run.mark.tail
        needed, self._needed = self._needed, []
        self._let_go(needed, len(needed))
        del needed
        storage.ledger = run.ledger or storage.ledger
        self._content = run.content or self._content
        self._whole_next = False
        self.running = False
        self._dead.update(run.dead)
        self.drop_undo()
        self._fault("released")
        self._on_durable(run.base, (self._monotonic_ms() - run.started_ms) / 1000)

    def thin_undo(self) -> None:
        """Copies records out of thin undo segments between checkpoints. Must not be called during a SlicedEntry."""
        self._compactor.compact_if_large(self.machine.registry.book)

    def drop_undo(self) -> None:
        """Drops undo segments that no checkpoint needs, unless a reader or the archive needs them."""
        if self._dead and (unused := self.storage.undo.unneeded(self._dead)):
            self.storage.undo.drop(sorted(unused))
            self._compactor.forget(unused)
            self._dead -= unused

    def drop_undo_since(self, tail: int) -> None:
        """Drops dead undo segments that were begun since the log had this tail, for an install that failed. No
        checkpoint may have begun since."""
        self._dead.update(key for key in self.storage.undo.dead_segments() if key << OFFSET_BITS >= tail)
        self.drop_undo()

    def _let_go(self, only: list[Any], spaces: int) -> None:
        """Releases states or images. `only` has the last references to them: if there are many, a thread frees them."""
        if spaces > LET_GO_SPACES_MAX:
            self._submit(only.clear)

    @property
    def wants_whole(self) -> bool:
        """Whether the next checkpoint needs the whole state besides the changes."""
        return self._whole_next or self.anew

    def begin_read(self) -> bool:
        """Locks the store for reading its rows: no checkpoint begins before `end_read`. Returns False while one
        runs."""
        if self.running:
            return False
        self.running = True
        return True

    def end_read(self) -> None:
        self.running = False

    def _found_no_room(self, run: CheckpointRun) -> None:
        """Keeps the previous checkpoint after the disk was full. The next one writes the whole state, because this
        freeze has used up the differences."""
        self._whole_next = True
        self.anew = self.anew or run.anew
        self.running = False
        self.failures += 1

    # ------------------------------------------------------------ installs

    def begin_install(self, frozen: FrozenState, *, prev_index: int, prev_term: int, digest: bytes) -> InstallRun:
        """Begins to install a whole state from another node, whose slots and undo records are in this node's files.
        Loop thread.

        The result goes to `commit_install` on a worker thread, and then to `finish_install` on the loop.
        """
        invariant(not self.running, "one checkpoint at a time")
        invariant(frozen.whole, "an install brings a whole state", index=frozen.meta.applied_index)
        self.running = True
        for page_size in {_page_size(image) for image in stored_images(frozen.spaces).values()}:
            self.machine.registry.heaps.get(page_size)
        base = Base(frozen.meta.applied_index, frozen.meta.applied_term, prev_index, prev_term, digest)
        return InstallRun(frozen, base, self.storage.undo.mark(), [], self._monotonic_ms())

    def commit_install(self, run: InstallRun) -> None:
        """Makes the installed state the newest checkpoint, or changes nothing (NoRoom). Worker thread.

        Nothing may be applied from here to `finish_install`. After a crash before the return the node starts with the
        old state, after a later one with the new.
        """
        self._make_durable(run, replace=True)
        if run.content is not None:
            run.frozen.known.update(run.content.packed)
        run.thinner = UndoCompactor(self.storage.undo, run.frozen.blobs.items(), run.frozen.meta.blob_no)
        run.registry = self.machine.rebuild(run.frozen)

    def finish_install(self, run: InstallRun) -> None:
        """Replaces the machine's state by the installed one and releases the old one. Loop thread."""
        before = [self.machine.registry]
        self.machine.replace(run.frozen, run.registry)
        self._let_go(before, len(before[0].by_uid))
        self.storage.undo.recount(piece for pieces in run.frozen.blobs.values() for piece in without_holes(pieces))
        run.dead = self.storage.undo.dead_segments()
        self._compactor = run.thinner
        self._finish(run)

    def give_up_install(self) -> None:
        """Continues with the old state after NoRoom. Loop thread."""
        self.running = False


def _page_size(image: AnyImage) -> int:
    return image.heap.page_size if isinstance(image, Packed) else image.meta.page_size


# ------------------------------------------------------------ the name of a checkpoint's content
# Equal replicated states at one index have equal digests on every node. They cover the counters, and of every space its
# facts, page digests, snapshots and window bounds. Spaces that did not change keep the digest that they had.

_STATE: Final = blake3(derive_key_context="lastgood v1 checkpoint")
_SPACE: Final = blake3(derive_key_context="lastgood v1 checkpoint space")
_encode: Final = msgspec.msgpack.Encoder(order="sorted").encode


class ContentDigest:
    """Computes the digests of one node's frozen states, one after the other."""

    def __init__(self, known: DigestTable | None = None) -> None:
        """`known`: digests of spaces that later states do not mention before they change."""
        self._spaces = known or DigestTable()
        self.packed: dict[int, bytes] = {}  # of each packed space of the last state

    def of(self, frozen: FrozenState, *, again: bool = False) -> bytes:
        """Returns the digest of a frozen state. Also hashes all its leaves. `again`: a checkpoint of it follows, for
        which packed spaces keep their digests."""
        if frozen.whole:
            self._spaces = DigestTable()
        self.packed, found = {}, {}
        level = frozen.meta.raised.needs.level
        for uid, image in stored_images(frozen.spaces).items():
            if isinstance(image, Packed):
                found[uid] = self.packed[uid] = packed_digest(image)
                image.digest = image.digest if again else None
            else:
                _hash_all(image)
                found[uid] = _space_digest(image) if level < PACKED_SPACES else space_digest(image, level, {})
        self._spaces.update(found, frozen.gone_spaces)
        hasher = _STATE.copy()
        hasher.update(_encode(msgspec.structs.replace(frozen.meta, blob_no=0)))  # blobs are local
        self._spaces.feed(hasher)
        return hasher.digest(DIGEST_BYTES)


def _hash_all(image: SpaceImage) -> None:
    """Hashes all leaves, because checkpoints store them with their digests."""
    for leaves in (image.leaves, *(each.leaves for each in image.snapshots), *image.window.retained.values()):
        for leaf in leaves.values():
            hash_leaf(leaf.heap, leaf)


def _space_digest(image: SpaceImage) -> bytes:
    """Returns the digest of a space as releases below level PACKED_SPACES compute it."""
    hasher = _SPACE.copy()
    hasher.update(_encode((*digested(image.meta), image.window.first_lvc, image.window.count)))
    _add_table(hasher, image.leaves)
    for snapshot in image.snapshots:
        # The root is derived, and one node may know it earlier than another.
        hasher.update(_encode(msgspec.structs.replace(snapshot.meta, root=None)))
        _add_table(hasher, snapshot.leaves)
    return hasher.digest(DIGEST_BYTES)


def _add_table(hasher: blake3, leaves: Leaves) -> None:
    parts = [len(leaves).to_bytes(8, "big")]
    for number in sorted(leaves):
        leaf = leaves[number]
        parts.append(number.to_bytes(8, "big") + hash_leaf(leaf.heap, leaf))
    hasher.update(b"".join(parts))

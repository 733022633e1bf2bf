"""Originator and Caretaker: the first has a state, the second keeps its mementos in a space without looking inside."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import TYPE_CHECKING, Concatenate, Final, ParamSpec, Protocol, TypeVar, runtime_checkable

import msgspec

from lastgood.connection.calls import if_there
from lastgood.errors import BadRequest, Conflict, LastgoodError, NotFound, UnknownOutcome
from lastgood.loaded_states import Memory
from lastgood.memento.frame import HEAD_BYTES, Memento, looks_like_memento, memento_size
from lastgood.memento.placing import looks_placed, read_placed
from lastgood.names import is_label

if TYPE_CHECKING:
    from lastgood.answers import Snapshot, SpaceInfo
    from lastgood.space import Space


@runtime_checkable
class Originator(Protocol):
    """An object that can save and restore its state. If `restore` raises, it must leave the state unchanged.

    >>> class Scores:
    ...     codec = lastgood.JsonCodec(dict[str, int], name="scores", version=1)
    ...     def __init__(self):
    ...         self.by_name = {}
    ...     def save(self) -> lastgood.Memento:
    ...         return self.codec.pack(self.by_name)
    ...     def restore(self, memento: lastgood.Memento) -> None:
    ...         self.by_name = self.codec.unpack(memento)
    >>> isinstance(Scores(), lastgood.Originator)
    True
    """

    def save(self) -> Memento:
        """Returns a memento of the current state."""

    def restore(self, memento: Memento, /) -> None:
        """Replaces the state by that of the memento."""


class Caretaker:
    """Stores an originator's mementos in a dedicated space as opaque, labelled values.

    The `labelled` setting of the space's policy determines how many are retained. Pin a memento's snapshot
    (`Space.pin`) to keep it longer. Only one caretaker may write to a space at a time. `lastgood.sync.Caretaker` is the
    blocking version.

    >>> caretaker = lastgood.Caretaker(room, game)
    >>> kept = await caretaker.keep("v2.3.0")
    >>> game.score = -1
    >>> restored = await caretaker.restore("v2.3.0")
    >>> game.score, (await caretaker.memento()).schema, [one.label async for one in caretaker.kept()]
    (17, 'game', ['v2.3.0'])
    """

    def __init__(self, room: Space, originator: Originator) -> None:
        check_originator(originator)
        self._shelf = Shelf(room)
        self._originator = originator
        self._lock = asyncio.Lock()

    async def keep(self, label: str) -> Kept:
        """Saves the originator's current state under a label. Returns once a quorum has stored it on disk.

        A reused label refers to the newest memento. Raises any exception from the originator's `save`, Conflict if the
        space holds other content, and StaleEpoch after a rollback until `restore` is called. UnknownOutcome is raised
        only if no node responds, and the call is safe to retry.
        """
        epoch, memento = self._shelf.epoch, self._originator.save()
        async with self._lock:
            return await self._shelf.put(memento, label, epoch)

    async def restore(self, label: str | None = None) -> Kept:
        """Restores the originator from the newest memento with `label`, or by default from the current content.

        After a rollback, the current content is the restored state. Nothing is written. Raises NotFound,
        DamagedMemento, or any exception from the originator's `restore`, such as Incompatible.
        """
        now, memento, kept = await self._shelf.to_restore(label)
        self._originator.restore(memento)
        await self._shelf.restored(now.epoch, now.lvc)  # last: an originator that refuses it keeps its old state
        return kept

    async def memento(self, label: str | None = None) -> Memento:
        """Returns a kept memento without restoring it. Raises NotFound, DamagedMemento."""
        found, _ = await self._shelf.get(label)
        return found

    def kept(self) -> AsyncIterator[Kept]:
        """Yields all kept mementos, newest first."""
        return self._shelf.kept()


def check_originator(originator: object) -> None:
    """Raises TypeError for an object without `save` and `restore`."""
    if not isinstance(originator, Originator):
        raise TypeError(
            f"{type(originator).__qualname__} is not an originator: it must define save() and restore(memento)"
        )


# ------------------------------------------------------------------
# How a caretaker uses its space: the content is the newest memento and its label, snapshots hold the older ones.
#
# So a memento that differs little from the one before costs little, `labelled` in the space's policy limits their
# number, and all tools that know snapshots (CLI, console, backups) can be used. The space must hold nothing else.
#
# A snapshot with an unknown outcome may be taken late: under its own label, but with a later memento. So the label is
# also stored behind the memento, and a snapshot only counts if both labels are the same.

T = TypeVar("T")
P = ParamSpec("P")

ATTEMPTS_MAX: Final = 5
WRITE_BYTES: Final = 1024 * 1024


class Kept(msgspec.Struct, frozen=True):
    """A kept memento: its label, the snapshot that holds it, and the space's LVC at that time.

    >>> kept = await lastgood.Caretaker(room, game).keep("before the boss")
    >>> kept.label
    'before the boss'
    """

    label: str
    snapshot: int
    """0 for a state that `Space.save` wrote and that no snapshot holds."""
    lvc: int
    created: str
    expires: str | None = None


class Shelf:
    """Writes mementos to one space and reads them."""

    def __init__(self, space: Space) -> None:
        self.space = space
        self.memory = Memory(space)
        """State that the originator has. `lvc` is the version at which the space held a memento or nothing."""

    @property
    def epoch(self) -> int:
        """Epoch of the state that the originator has. Loads by other parts that use the same handle don't change it."""
        return self.memory.epoch

    async def to_restore(self, label: str | None) -> tuple[SpaceInfo, Memento, Kept]:
        """Returns the present version of the space, for `restored`, and the result of `get`."""
        now = await self.space.info()
        try:
            return now, *await self.get(label)
        except NotFound:
            if not now.size:
                await self.memory.found_nothing(now.epoch, now.lvc)
            raise

    async def restored(self, epoch: int, lvc: int = 0) -> None:
        """Notes that the originator has restored a state, when the space had that epoch and version."""
        await self.memory.loaded(epoch, lvc)

    async def put(self, memento: Memento, label: str, epoch: int) -> Kept:
        """Keeps a memento under a label. Raises the exceptions of `Space.tx` and `Space.snapshot`.

        `epoch`: value of `Memory.epoch` when the memento was made. Raises StaleEpoch if the space was rolled back
        since. After an unknown outcome this looks once whether the step happened. So UnknownOutcome is only raised
        while no node answers, and it is safe to repeat the call.
        """
        if not label:
            raise ValueError("a kept memento needs a label")
        if not is_label(label):  # the snapshot would be refused only after the write
            raise BadRequest(
                f"label is {label!r}; use up to 128 printable characters, not all digits and without a leading @"
            )
        self.memory.has_state = True
        frame = bytes(memento) + label.encode()
        for _ in range(ATTEMPTS_MAX):
            lvc = await _settled(self._write, frame, epoch)
            taken = None if lvc is None else await _settled(self._snapshot, label, lvc)
            if taken is not None:
                return _kept(taken)
        raise Conflict(f"other clients keep writing to space {self.space.name}; a caretaker needs a space of its own")

    async def _write(self, doubt: bool, frame: bytes, epoch: int) -> int | None:
        """Writes the frame as the whole content of the space. Returns the new LVC, or None if another client has
        written.

        `doubt`: an earlier attempt may have succeeded. Every write names the version that it replaces, so that attempt
        can't come late and undo this one, which writes the same bytes again.
        """
        if self.memory.lvc is None or doubt:
            self.memory.lvc = await self._look()
        ranges = [(at, frame[at : at + WRITE_BYTES]) for at in range(0, len(frame), WRITE_BYTES)]
        try:
            return (await self.memory.write(ranges, len(frame), epoch)).lvc
        except Conflict:
            self.memory.lvc = None
            return None

    async def _look(self) -> int:
        """Returns the LVC of the space. Raises Conflict if the space holds other content."""
        found = await self.space.info()
        if found.size == 0:
            return found.lvc
        read = await self.space.read_version(0, HEAD_BYTES)
        if not looks_like_memento(read.data) and not looks_placed(read.data):
            raise Conflict(f"space {self.space.name} holds other bytes: a caretaker needs a space of its own")
        return found.lvc if read.lvc is None else read.lvc

    async def _snapshot(self, doubt: bool, label: str, lvc: int) -> Snapshot | None:
        """Takes a snapshot of exactly version `lvc`. Returns None if another client wrote in between."""
        if doubt:
            there = await if_there(self.space.get_snapshot(f"@{label}"))
            if there is not None and there.lvc == lvc:
                return there
        taken = await self.space.snapshot(label)
        if taken.lvc == lvc:
            return taken
        self.memory.lvc = None
        await self.space.delete_snapshot(taken)
        return None

    async def get(self, label: str | None) -> tuple[Memento, Kept]:
        """Returns the newest memento with that label, or what the space holds now. Raises NotFound, DamagedMemento."""
        if label is None:
            return await self._present()
        async for snapshot in self._snapshots(label):
            frame = await self.space.read(0, snapshot.size, snapshot=snapshot)
            if looks_like_memento(frame) and frame[memento_size(frame) :] == _bytes(snapshot.label):
                return Memento.from_bytes(frame), _kept(snapshot)
        raise NotFound(f"nothing with label {label!r} is kept in space {self.space.name}")

    async def _present(self) -> tuple[Memento, Kept]:
        """Returns what the space holds now. After a rollback that is not the newest memento that was kept."""
        found = await self.space.read_version()
        if not found.data:
            raise NotFound(f"nothing is kept in space {self.space.name}")
        if looks_placed(found.data):
            return read_placed(found.data).memento, Kept("", 0, found.lvc or 0, "")
        memento = Memento.from_bytes(found.data)
        label = found.data[len(memento) :].decode()
        async for snapshot in self._snapshots(label or None):
            if await self.space.read(0, snapshot.size, snapshot=snapshot) == found.data:
                return memento, _kept(snapshot)
        return memento, Kept(label, 0, found.lvc or 0, "")

    async def kept(self) -> AsyncIterator[Kept]:
        """Yields all kept mementos, newest first."""
        async for snapshot in self._snapshots(None):
            head = await self.space.read(0, HEAD_BYTES, snapshot=snapshot)
            if not looks_like_memento(head):  # `Space.save` wrote it
                continue
            size = memento_size(head)
            if await self.space.read(size, snapshot.size - size, snapshot=snapshot) == _bytes(snapshot.label):
                yield _kept(snapshot)

    async def _snapshots(self, label: str | None) -> AsyncIterator[Snapshot]:
        """Yields the snapshots that may hold a memento: updates and rollbacks leave snapshots too."""
        async for snapshot in self.space.snapshots():
            if snapshot.label is None or snapshot.reason != "requested" or snapshot.size < HEAD_BYTES:
                continue
            if label is None or label == snapshot.label:
                yield snapshot


def _bytes(label: str | None) -> bytes:
    return (label or "").encode()


def _kept(snapshot: Snapshot) -> Kept:
    return Kept(
        label=snapshot.label or "",
        snapshot=snapshot.id,
        lvc=snapshot.lvc,
        created=snapshot.created,
        expires=snapshot.expires,
    )


async def _settled(step: Callable[Concatenate[bool, P], Awaitable[T]], *args: P.args, **named: P.kwargs) -> T:
    """Does a step, and repeats it once with `doubt` if its outcome is unknown. If that fails, the outcome stays
    unknown."""
    try:
        return await step(False, *args, **named)
    except UnknownOutcome as unknown:
        try:
            return await step(True, *args, **named)
        except LastgoodError as error:
            raise UnknownOutcome(f"{unknown}; then: {error}", code=unknown.code) from error

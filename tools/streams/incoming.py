"""Receives a stream into a cluster. It arrives in a hidden space, and becomes visible in one step when it is complete.

The hidden space is named after the stream, and the labels of its snapshots tell how many frames it has. So after any
interruption, any machine that has the stream can continue. The space expires with its last snapshot, `KEEP_S` after a
client last worked on it.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator, Callable
from contextlib import aclosing
from typing import Final, NamedTuple

import msgspec
from blake3 import blake3

import lastgood
from lastgood.connection.calls import if_there
from lastgood.files import owned_info
from lastgood.files.hidden_spaces import PREFIX, hidden_policy
from lastgood_server.node.writes.catalogue import SPACE_BYTES_MAX
from lastgood_server.tools.streams.format import PageFrame, StreamHead
from lastgood_server.tools.streams.outgoing import beside, root_of
from lastgood_server.tools.streams.sinks import StateEnd, StreamSource
from lastgood_server.wal.checks import invariant

Progress = Callable[[int, int], None]
"""Called with (bytes of pages that have arrived, bytes in all)."""

KEEP_S: Final = 7 * 24 * 3600.0
WRITES_OPEN_MAX: Final = 8  # frames of at most 1 MiB
MARK_S: Final = 1.0  # between two marks: frames since the last mark are sent again after a kill
LABEL_DEFAULT: Final = "received"  # label for a snapshot that was sent without one
_LABEL: Final = re.compile(r"at-([0-9]+)-of-([0-9]+)-([0-9a-f]{32})")


class NoBase(Exception):
    """The cluster lacks the snapshot that an incremental stream builds on."""


class WrongRoot(Exception):
    """All frames arrived, but the result is not the snapshot that the stream names. It was deleted."""


class ThrownAway(Exception):
    """The frames that had arrived are deleted: another client that received the same stream has finished."""


class WouldReplace(Exception):
    """The space exists, with other content than the stream builds on. It is only replaced on request."""


class StreamPosition(NamedTuple):
    """Progress of a stream: `frames` of `frames_in_all`."""

    frames: int
    frames_in_all: int
    root: bytes


class Received(NamedTuple):
    """Result of a stream. `left_snapshot` has the former content of the space, None if there was none."""

    space: str
    snapshot: lastgood.Snapshot
    left_snapshot: int | None


def arriving_name(identity: bytes) -> str:
    """Returns the name of the hidden space for a stream."""
    return PREFIX + identity.hex()


class Destination(NamedTuple):
    """The space that a stream is to become."""

    store: lastgood.Store
    name: str
    head: StreamHead
    max_pages: int | None

    async def publish(self, whole: lastgood.Snapshot, *, replace: bool) -> Received:
        """Makes the received state the space `name`, in one step, with a snapshot that has the label of the one sent.

        An existing space must have the state that the stream builds on, unless `replace` is given. Raises WouldReplace.
        """
        name, head = self.name, self.head
        label = head.label or LABEL_DEFAULT
        left = None
        target, lvc, at = await self.target(replace=replace)
        if target is None:
            policy = msgspec.convert(head.policy, lastgood.Policy)
            target = await self.store.space(
                name, create=True, max_pages=self.max_pages, policy=policy, fork=whole, label=label
            )
            made = await target.get_snapshot(label)
        else:
            if at is not None and root_of(at) == head.root:
                made = at
            else:
                reason = f"received {head.space}@{head.snapshot or f'lvc:{head.lvc}'}"
                done = await target.adopt(whole, if_lvc=None if replace else lvc, reason=reason, label=label)
                made = await target.get_snapshot((done.left_snapshot or 0) + 1)
                made = msgspec.structs.replace(made, notice=done.notice)
                left = done.left_snapshot
        return Received(name, made, left)

    async def target(self, *, replace: bool) -> tuple[lastgood.Space | None, int, lastgood.Snapshot | None]:
        """Returns the space that the stream will change, its LVC, and a snapshot that equals its present state: the
        stream's result or else its base. Raises WouldReplace, and StaleEpoch for a space that has an owner."""
        target = await if_there(self.store.space(self.name))
        if target is None:
            return None, 0, None
        lvc, at = await self._place_of(target)
        if at is None and not replace:
            base = self.head.base
            builds = f"builds on the root {base.hex()}" if base is not None else "is a full snapshot"
            raise WouldReplace(
                f"{self.name} exists with different content, and the stream {builds}; use --replace or another name"
            )
        return target, lvc, at

    async def _place_of(self, target: lastgood.Space) -> tuple[int, lastgood.Snapshot | None]:
        info = await owned_info(target)
        for root in (self.head.root, self.head.base):
            async for known in target.snapshots():
                if known.size == info.size and root_of(known) == root:
                    if not (await target.diff(known)).bytes_changed:
                        return info.lvc, known
                    break  # other snapshots with this root are equal
        return info.lvc, None


class Incoming:
    """Writes one stream to one cluster. Call `open`, then write frames from `position` on, then call `whole`."""

    def __init__(self, store: lastgood.Store, source: StreamSource, *, name: str | None = None) -> None:
        """`name`: name of the new space, where a base is also searched first. By default the name in the stream."""
        self.store = store
        self.head = source.head
        self.identity = source.identity
        self.frames = source.frames_in_all
        self.name = name or source.head.space
        self.position = 0  # number of frames written, without a gap
        self.sent = 0  # number of frames sent, without a gap
        self._space: lastgood.Space | None = None
        self._open: dict[int, asyncio.Future[lastgood.Written]] = {}
        self._marked = 0

    @property
    def token(self) -> ResumeToken:
        """Token by which a sender can skip the frames that have arrived."""
        return ResumeToken(self.identity, self.head.root, self._marked)

    @property
    def space(self) -> lastgood.Space:
        """The hidden space in which the stream arrives."""
        invariant(self._space is not None, "open comes first")
        return self._space  # type: ignore[return-value]

    async def open(self) -> int:
        """Finds the frames of this stream that have arrived, or creates a hidden space for it. Returns the number of
        the first missing frame.

        Raises NoBase.
        """
        self._space = await if_there(self.store.space(arriving_name(self.identity))) or await self._begin()
        found = await position_of(self._space)
        self.position = self._marked = found.frames if found is not None else 0
        await self._mark()  # from now on it is kept for another KEEP_S
        return self.position

    async def _begin(self) -> lastgood.Space:
        head = self.head
        fork = await find_base(self.store, head.base, [self.name, head.space]) if head.base is not None else None
        return await self.store.space(
            arriving_name(self.identity),
            create=True,
            page_size=head.page_size,
            max_pages=SPACE_BYTES_MAX // head.page_size,  # the states on the way may be larger than the last
            policy=hidden_policy(KEEP_S),
            fork=fork,
        )

    async def write(self, frame: PageFrame, size: int) -> None:
        """Sends a frame of a state of `size` bytes. Returns when another frame can be sent. Raises the error of an
        earlier frame."""
        while len(self._open) >= WRITES_OPEN_MAX:
            await self._settle()
        page_size = self.head.page_size
        writes, at = [], 0
        for first, count in frame.runs:
            start = first * page_size
            writes.append((start, frame.data[at : at + min(count * page_size, size - start)]))
            at += count * page_size
        self._open[frame.number] = asyncio.ensure_future(self.space.tx(writes))
        self.sent = frame.number + 1

    async def cut(self, size: int) -> None:
        """Waits for all frames of a state, and cuts the space to `size`."""
        while self._open:
            await self._settle()
        if (await self.space.info()).size != size:
            await self.space.tx(size=size)

    async def _settle(self) -> None:
        """Waits for the oldest frame that was sent, and notes later ones that are written too."""
        await next(iter(self._open.values()))
        self._advance()

    def _advance(self) -> None:
        """Removes written frames from the list, up to the first that is not written yet."""
        for number, future in list(self._open.items()):
            if not future.done() or future.cancelled() or future.exception() is not None:
                return
            del self._open[number]
            self.position = number + 1

    async def keep_marking(self) -> None:
        """Stores the progress in the cluster regularly, until cancelled or until that fails."""
        while True:
            await asyncio.sleep(MARK_S)
            self._advance()
            if self.position > self._marked:
                await self._mark()

    async def _mark(self) -> None:
        position = self.position
        label = f"at-{position}-of-{self.frames}-{self.head.root.hex()}"
        await self.space.snapshot(label=label, ttl_s=KEEP_S)
        self._marked = position

    async def pause(self) -> None:
        """After a failure, waits for the frames that were sent, and stores the progress if possible."""
        try:
            while self._open:
                await self._settle()
            if self.position > self._marked:
                await self._mark()
        except lastgood.LastgoodError:
            pass  # the last mark stays valid
        finally:
            await self.drop_open()

    async def drop_open(self) -> None:
        """Stops waiting for frames. Some may still be written, which does no harm: the stream has the same bytes."""
        for future in self._open.values():
            future.cancel()
        await asyncio.gather(*self._open.values(), return_exceptions=True)
        self._open.clear()

    async def whole(self) -> lastgood.Snapshot:
        """Takes a snapshot of the complete state, and compares its root with the stream's. Raises WrongRoot."""
        head = self.head
        await self.cut(head.size)
        await self._mark()
        found = await self.space.snapshot(label="whole", ttl_s=KEEP_S)
        if root_of(found) != head.root:
            await self.discard()
            raise WrongRoot(
                f"the data received for {head.space}@{head.snapshot} has root {found.root}, expected "
                f"{head.root.hex()}; it was discarded"
            )
        return found

    async def discard(self) -> None:
        """Deletes the frames that have arrived."""
        await discard(self.store, self.identity)


async def discard(store: lastgood.Store, identity: bytes) -> bool:
    """Deletes the frames of a stream that have arrived. Returns False if there are none."""
    if (fleet := await store.fleet()) is not None:  # they are in the cluster of the space that they are to become
        return any((await fleet.all(lambda cluster: discard(cluster, identity))).values())
    try:
        await (await store.space(arriving_name(identity))).delete()
    except lastgood.NotFound:
        return False
    return True


async def standing(store: lastgood.Store, name: str, root: bytes) -> lastgood.Snapshot | None:
    """Returns the newest snapshot of a space if it has that root and nothing was written since, else None."""
    try:
        space = await store.space(name)
        lvc = (await space.info()).lvc
        async for newest in space.snapshots():
            return newest if newest.root == root.hex() and newest.lvc == lvc else None
    except lastgood.NotFound:
        pass
    return None


async def find_base(store: lastgood.Store, root: bytes, names: list[str]) -> lastgood.Snapshot:
    """Returns a snapshot with that root from one of these spaces. Raises NoBase, which names the root."""
    wanted = root.hex()
    for name in dict.fromkeys(names):
        try:
            async for found in (await store.space(name)).snapshots():
                if found.root == wanted:
                    return found
        except lastgood.NotFound:
            continue
    where = " or ".join(dict.fromkeys(names))
    raise NoBase(
        f"the stream builds on a snapshot with root {wanted}, which {where} does not have; receive that one first"
    )


async def position_of(space: lastgood.Space) -> StreamPosition | None:
    """Returns the progress of the stream that arrives in `space`, None if none was stored."""
    async for found in space.snapshots():
        said = _LABEL.fullmatch(found.label or "")
        if said is not None:
            return StreamPosition(int(said[1]), int(said[2]), bytes.fromhex(said[3]))
    return None


async def arriving(
    store: lastgood.Store,
) -> AsyncIterator[tuple[ResumeToken, StreamPosition, lastgood.SpaceInfo, str | None]]:
    """Yields the streams that are arriving in a cluster, and until when each is kept."""
    if (fleet := await store.fleet()) is not None:
        for name in await fleet.all(lambda cluster: anext(cluster.spaces(PREFIX), None)):  # those that are up
            async for one in arriving(fleet.members[name]):
                yield one
        return
    async for info in store.spaces(PREFIX):
        space = await store.space(info.name)
        position, newest = await position_of(space), await anext(space.snapshots(), None)
        if position is not None:
            identity = bytes.fromhex(info.name.removeprefix(PREFIX))
            yield (
                ResumeToken(identity, position.root, position.frames),
                position,
                info,
                getattr(newest, "expires", None),
            )


class Gap(Exception):
    """The stream begins after the frames that have arrived."""


async def receive(
    store: lastgood.Store,
    source: StreamSource,
    *,
    name: str | None = None,
    replace: bool = False,
    publish: bool = True,
    progress: Progress | None = None,
) -> tuple[lastgood.Snapshot, Received | None]:
    """Receives a whole stream. Without `publish` the state stays hidden, for the caller to delete.

    Raises Interrupted, whose cause is a LastgoodError, DamagedStream, OSError …; and NoBase, WouldReplace, WrongRoot,
    ThrownAway.
    """
    store = await store.home(name or source.head.space)
    incoming = Incoming(store, source, name=name)
    try:
        return await _receive(incoming, source, replace=replace, publish=publish, progress=progress)
    except (Interrupted, lastgood.NotFound) as error:
        cause = error.__cause__ if isinstance(error, Interrupted) else error
        gone = isinstance(cause, lastgood.NotFound)
        if not gone or await if_there(store.space(arriving_name(source.identity))) is not None:
            raise
        there = await standing(store, incoming.name, source.head.root) if publish else None
        if there is None:
            raise ThrownAway(
                "another client was receiving the same stream and removed the partial data when it ended; run the "
                "command again"
            ) from error
        return there, Received(incoming.name, there, None)


async def _receive(
    incoming: Incoming, source: StreamSource, *, replace: bool, publish: bool, progress: Progress | None
) -> tuple[lastgood.Snapshot, Received | None]:
    store = incoming.store
    destination = Destination(store, incoming.name, source.head, source.max_pages)
    if publish and (there := await standing(store, incoming.name, source.head.root)) is not None:
        await incoming.discard()  # an earlier attempt was killed right after its last step
        return there, Received(incoming.name, there, None)
    if publish:
        await destination.target(replace=replace)
    first = await incoming.open()
    unit = source.head.page_size * source.head.frame_pages
    try:
        async with beside(incoming.keep_marking()), aclosing(source.items(first)) as items:
            async for item in items:
                if isinstance(item, StateEnd):
                    await incoming.cut(item.size)
                    continue
                expected = max(first, incoming.sent)
                if item.frame.number > expected:
                    raise Gap(f"received frame {item.frame.number}, expected frame {expected}")
                if item.frame.number == expected:
                    await incoming.write(item.frame, item.size)
                if progress is not None:
                    progress(min(incoming.position * unit, source.bytes_in_all), source.bytes_in_all)
        found = await incoming.whole()
    except (WrongRoot, asyncio.CancelledError):
        await incoming.drop_open()
        raise
    except Exception as error:
        await incoming.pause()
        raise Interrupted(incoming.token, incoming.frames) from error
    if not publish:
        return found, None
    received = await destination.publish(found, replace=replace)
    await incoming.discard()
    return found, received


class Interrupted(Exception):
    """The transfer stopped before its end. The frames that arrived stay for `KEEP_S`; the token tells how to
    continue."""

    def __init__(self, token: ResumeToken, frames_in_all: int) -> None:
        super().__init__(f"{token.frames} of {frames_in_all} frames have arrived")
        self.token = token
        self.frames_in_all = frames_in_all


# ------------------------------------------------------------------
# Resume tokens: the stream, the root of its snapshot, and the number of frames that have arrived. Made to be copied by
# hand.

_TEXT: Final = re.compile(r"lgs1-([0-9a-f]{32})-([0-9a-f]{32})-([0-9]{1,10})-([0-9a-f]{8})")
_CHECK: Final = blake3(derive_key_context="lastgood 2026 stream token v1")


class BadToken(ValueError):
    """The text is no token, or was not copied completely."""


class ResumeToken(NamedTuple):
    """Says that `frames` of the stream `identity`, whose snapshot has that root, have arrived."""

    identity: bytes
    root: bytes
    frames: int


def token_text(token: ResumeToken) -> str:
    """Formats a token: `lgs1-<stream id>-<root>-<frames>-<check>`."""
    said = f"lgs1-{token.identity.hex()}-{token.root.hex()}-{token.frames}"
    return f"{said}-{_check(said)}"


def parse_token(text: str) -> ResumeToken:
    """Parses a token. Raises BadToken."""
    found = _TEXT.fullmatch(text.strip())
    if found is None:
        raise BadToken(f"{text[:100]!r} is not a valid resume token; expected lgs1-<stream>-<root>-<frames>-<check>")
    if _check(text.strip().rpartition("-")[0]) != found[4]:
        raise BadToken("the resume token has an invalid checksum; check that it was copied completely")
    return ResumeToken(bytes.fromhex(found[1]), bytes.fromhex(found[2]), int(found[3]))


def _check(said: str) -> str:
    hasher = _CHECK.copy()
    hasher.update(said.encode())
    return str(hasher.digest(4).hex())

"""Hidden spaces, which no list shows. Streams arrive in them, and long reads use them to keep pages.

Each is deleted with its last snapshot when that expires, by the cluster's time. So nothing is left of a client that was
killed.
"""

from __future__ import annotations

import secrets
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from typing import TYPE_CHECKING, Final, NamedTuple

from msgspec.structs import replace

from lastgood.answers import RolledBack, Snapshot
from lastgood.api.operation import TX_RANGES_MAX
from lastgood.errors import Conflict, Forbidden, LastgoodError, StaleEpoch
from lastgood.names import is_snapshot_text
from lastgood.requests import Policy

if TYPE_CHECKING:
    from lastgood.protocols import MomentLike
    from lastgood.space import Space
    from lastgood.store import Store

PREFIX: Final = ".receive-"
HELD_S: Final = 24 * 3600.0
PART_BYTES: Final = 16 << 20
_NEVER: Final = 2**62


class Held(NamedTuple):
    """A snapshot in a hidden space, which keeps its pages whatever happens to the original."""

    space: Space
    snapshot: Snapshot


def hidden_policy(keep_s: float) -> Policy:
    """Returns a policy that takes no automatic snapshots and keeps requested ones for `keep_s`."""
    return Policy(dirty_ratio=1.0, dirty_pages_min=_NEVER, lvc_delta=_NEVER, ring=2, ttl_s=keep_s, undo_bytes=0)


async def hold(store: Store, fork: Snapshot | tuple[str, str]) -> Held:
    """Forks a snapshot into a hidden space, without copying. It stays for `HELD_S` or until deleted. Raises
    NotFound."""
    name = PREFIX + secrets.token_hex(16)
    space = await store.space(name, create=True, policy=hidden_policy(HELD_S), fork=fork)
    return Held(space, await space.get_snapshot(1))


async def _found(space: Space, moment: MomentLike) -> tuple[str, int | None]:
    """Returns the snapshot that a moment names and None, or `lvc:N` and that LVC."""
    ref = await space._moment(moment)
    if is_snapshot_text(ref):
        return ref, None
    then = await space.moment(moment)
    return (f"lvc:{then.lvc}", then.lvc) if then.snapshot is None else (str(then.snapshot), None)


@asynccontextmanager
async def held_snapshot(space: Space, snapshot: MomentLike | None) -> AsyncIterator[tuple[Snapshot, Held]]:
    """Keeps the pages of a snapshot while the block runs: that of the given moment, or a new one, deleted afterwards.

    Yields the snapshot and the hidden copy to read from. A client that may only read can't make a copy: it reads the
    space itself, and fails if the pages are deleted meanwhile.
    """
    try:
        source, held = await taken(space, snapshot)
    except Forbidden:
        seen = await _looked_at(space, snapshot)
        yield seen.snapshot, seen
        return
    try:
        yield source, held
    finally:
        await let_go(held)


async def taken(space: Space, moment: MomentLike | None) -> tuple[Snapshot, Held]:
    """Does the same as `held_snapshot`, until `let_go` is called. The snapshot's id is 0 if the moment has none."""
    if moment is not None:
        ref, lvc = await _found(space, moment)
        if lvc is None:
            source = await space.get_snapshot(ref)
            return source, await hold(space.store, source)
        then = await space.moment(ref)
        held = await hold(space.store, (space.name, ref))
        made = then.at or (await space.info()).created  # the same whenever it is asked for
        facts = {"lvc": lvc, "epoch": then.epoch, "created": made}
        return replace(held.snapshot, id=0, space=space.name, uid=space.uid, **facts), held
    source = await space.snapshot(ttl_s=HELD_S)
    held = await hold(space.store, source)
    await delete_taken(space, source)
    return source, held


async def _looked_at(space: Space, moment: MomentLike | None) -> Held:
    from lastgood.files.long_reads import SpaceAtVersion

    seen = await space.info()
    if moment is not None:
        ref, lvc = await _found(space, moment)
        if lvc is None:
            return Held(space, await space.get_snapshot(ref))
        seen = replace(seen, lvc=lvc, size=(await space.moment(ref)).size)
    past = SpaceAtVersion(space.store, seen)
    return Held(past, past.as_snapshot())


async def rewrite(space: Space, writes: Sequence[tuple[int, bytes]], size: int, *, epoch: int, lvc: int) -> RolledBack:
    """Applies a transaction of any size to version `lvc` of the space.

    Its parts are written to a hidden copy, whose content then replaces that of the space in one step. Other handles see
    a new epoch, as after a rollback. Raises StaleEpoch, Conflict, UpdateInProgress.
    """
    if space.epoch != epoch:
        raise StaleEpoch(f"epoch {epoch} was read, but the current epoch is {space.epoch}")
    source, held = await taken(space, None)
    try:
        if source.lvc != lvc:
            raise Conflict(f"LVC {lvc} was read, but the current LVC is {source.lvc}")
        part: list[tuple[int, bytes]] = []
        room = PART_BYTES
        for offset, data in writes:
            for at in range(0, len(data), PART_BYTES):
                piece = data[at : at + PART_BYTES]
                if len(piece) > room or len(part) == TX_RANGES_MAX:
                    await held.space.tx(part)
                    part, room = [], PART_BYTES
                part.append((offset + at, piece))
                room -= len(piece)
        await held.space.tx(part, size=size)
        return await space.adopt(await held.space.snapshot(ttl_s=HELD_S), if_lvc=lvc, reason="a large transaction")
    finally:
        await let_go(held)


async def let_go(held: Held) -> None:
    """Deletes the hidden space, if a node answers; else it expires."""
    with suppress(LastgoodError):
        await held.space.delete()


async def delete_taken(space: Space, snapshot: Snapshot) -> None:
    """Deletes a snapshot that was taken for one read, if a node answers; else it expires."""
    with suppress(LastgoodError):
        now = await space.store.space(space.name)  # a fresh handle: somebody may have rolled back meanwhile
        if now.uid == snapshot.uid:
            await now.delete_snapshot(snapshot)

"""Repairs rotten pages with bytes from any peer, found by digest, before any client sees wrong ones.

When a read finds a damaged slot, its heap reports it here, from any thread. The loop keeps the slot from being used
again, asks one peer after another for the page, has a thread write it, and wakes the waiting operations. A page that no
peer has is logged and requested again and again, because a peer that is down may have it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final, NamedTuple

import numpy as np

from lastgood_server.cluster.telemetry.logs import get_log
from lastgood_server.cluster.threads import Pool, Post, in_thread
from lastgood_server.cluster.transfer import frames
from lastgood_server.cluster.transfer.frames import Damaged, FrameKind
from lastgood_server.cluster.transfer.settings import PeerAddress, TransferContext
from lastgood_server.cluster.transfer.wire import dial
from lastgood_server.node.machine import StateMachine
from lastgood_server.node.pages.damage import Repairable
from lastgood_server.node.pages.digest import page_digest
from lastgood_server.node.pages.heap import HASHED, Heap, HeapSet, RottenSlot, StillRotten
from lastgood_server.node.pages.page_table import Leaf
from lastgood_server.node.state.registry import Registry

log = get_log("cluster.repair")

Fetch = Callable[[PeerAddress, int, np.ndarray], list[bytes | None]]
Done = Callable[[str | None], None]  # gets None once settled, else the reason

RETRY_S: Final = 0.2  # pause between two rounds over all peers, doubled up to …
RETRY_S_MAX: Final = 5.0
LOOK_S: Final = 0.5
OWNERS_KEPT: Final = 64  # remembered places of one slot
WAY_ON: Final = (
    "start a node that has the page, or restore the affected data from a backup; all other data remains available"
)
DOES_NOT_HAVE: Final = "does not have it"
HOPELESS_ROUNDS: Final = 3
HOPELESS_ROUNDS_AWAY: Final = 20  # a minute or two: a peer that is down for so long may never return
STUCK_S: Final = 2.0  # an entry may wait for so long, then this node should not lead


@dataclass(eq=False)
class Lost:
    """One rotten slot, to which the repairer has a reference of its own."""

    heap: Heap
    slot: int
    owners: list[Owner] = field(default_factory=list)
    rounds: int = 0  # rounds over all peers without success
    refusals: int = 0  # rounds in which every peer answered and none had the page
    denials: int = 0  # rounds in which at least one peer answered and none had the page
    why: str = ""

    @property
    def where(self) -> str:
        """Names the affected pages for people."""
        if not self.owners:
            return f"slot {self.slot} of {self.heap.path}"
        first = self.owners[0]
        places = [
            "the live state" if one.snapshot is None else f"snapshot {one.snapshot}" if one.snapshot else "the undo log"
            for one in self.owners
            if (one.uid, one.page) == (first.uid, first.page)
        ]
        spaces = sorted({one.space for one in self.owners} - {first.space})
        more = f", and its forks {', '.join(spaces)}" if spaces else ""
        return f"page {first.page} of space {first.space!r} ({', '.join(dict.fromkeys(places))}{more})"


@dataclass
class Counts:
    found: int = 0
    repaired: int = 0
    asked: int = 0  # requests to peers


class Repairer:
    """Repairs all rotten pages of this node. Loop thread only, except `note`. `pool` has a thread of its own, which
    waits for peers. See `run`."""

    def __init__(
        self,
        *,
        machine: StateMachine,
        heaps: HeapSet,
        peers: Callable[[], Sequence[PeerAddress]],
        fetch: Fetch,
        pool: Pool,
        post: Post,
        tell: Callable[..., None],
        on_fatal: Callable[[BaseException], None],
        on_stuck: Callable[[bool], object],
    ) -> None:
        """`tell(type, **facts)` records an event of this node.

        `on_stuck(hopeless)` is called when apply has waited too long for a repair. `hopeless`: every peer says that it
        does not have the page, or those that can be reached have said so for a long time.
        """
        self.counts = Counts()
        self._machine = machine
        self._heaps = heaps
        self._peers = peers
        self._fetch = fetch
        self._pool = pool
        self._post = post
        self._tell = tell
        self._on_fatal = on_fatal
        self._on_stuck = on_stuck
        self._lost: dict[tuple[int, int], Lost] = {}  # by page size and slot
        self._silent: set[str] = set()  # peers that did not answer last time; the others are asked first
        self._waiting: list[tuple[Repairable, list[Done]]] = []
        self._wake = asyncio.Event()
        machine.repairs = True
        heaps.tell_rotten(self.note)

    # ------------------------------------------------------------ used by other parts

    @property
    def repairing(self) -> bool:
        return bool(self._lost)

    @property
    def lost(self) -> list[Lost]:
        return list(self._lost.values())

    def note(self, heap: Heap, slot: int) -> None:
        """Reports a rotten slot. Any thread."""
        self._post(partial(self._noted, heap, slot))

    def when_settled(self, damage: Repairable, timeout_s: float, done: Done) -> None:
        """Calls `done(None)` when an operation that found `damage` may try again, or `done(why)` after `timeout_s`."""
        waiting = [done]
        self._waiting.append((damage, waiting))

        def over() -> None:
            if waiting:
                waiting.clear()
                done(self._why(damage))

        asyncio.get_running_loop().call_later(timeout_s, over)
        self._wake.set()

    def _why(self, damage: Repairable) -> str:
        lost = self._lost.get((damage.heap.page_size, damage.slot)) if isinstance(damage, RottenSlot) else None
        if lost is None or not lost.why:
            return f"{damage}; the repair is not done yet"
        return f"{lost.where} is corrupt on this node: {lost.why}"

    # ------------------------------------------------------------ the work

    async def run(self) -> None:
        loop = asyncio.get_running_loop()
        pause_s, waits_since = RETRY_S, None
        while True:
            try:
                async with asyncio.timeout(pause_s if self._lost else LOOK_S):
                    await self._wake.wait()
                    pause_s = RETRY_S
            except TimeoutError:
                pass
            self._wake.clear()
            if self._lost:
                before = self.counts.repaired
                await self._round()
                pause_s = RETRY_S if self.counts.repaired > before else min(2 * pause_s, RETRY_S_MAX)
            self._answer()
            if self._machine.waits_for is None:
                waits_since = None
            elif waits_since is None:
                waits_since = loop.time()
            elif loop.time() - waits_since > STUCK_S:
                self._on_stuck(self._is_hopeless(self._machine.waits_for))

    def _is_hopeless(self, damage: Repairable | None) -> bool:
        lost = self._lost.get((damage.heap.page_size, damage.slot)) if isinstance(damage, RottenSlot) else None
        return lost is not None and (lost.refusals >= HOPELESS_ROUNDS or lost.denials >= HOPELESS_ROUNDS_AWAY)

    def _noted(self, heap: Heap, slot: int) -> None:
        """Begins the repair of a slot, unless it is no longer used."""
        key = (heap.page_size, slot)
        if key in self._lost or slot not in heap.rotten:
            return
        if not heap.ref_of[slot] or not heap.flag_of[slot] & HASHED:
            heap.rotten.discard(slot)
            return
        heap.retain(np.array([slot], np.uint32))  # keeps the slot from being freed or written during the repair
        self._lost[key] = Lost(heap, slot)
        self.counts.found += 1
        log.error("page.rotten", path=heap.path, slot=slot)
        self._wake.set()

    async def _round(self) -> None:
        """Asks every peer once for all lost pages, some at a time."""
        for page_size in sorted({key[0] for key in self._lost}):
            lost = [one for key, one in self._lost.items() if key[0] == page_size]
            step = max(1, frames.FRAME_BYTES // page_size)
            for start in range(0, len(lost), step):
                await self._repair(lost[start : start + step])

    async def _repair(self, batch: list[Lost]) -> None:
        """Repairs pages of one size, for one frame at most."""
        heap = batch[0].heap
        await self._name(batch)
        while heap.released:  # a deleted space leaves many unused leaves, too many for one tick
            heap.collect_some()
            await asyncio.sleep(0)
        missing = [one for one in batch if not self._let_go_if_unused(one)]
        said: list[str] = []
        for peer in sorted(self._peers(), key=lambda peer: peer.id in self._silent):
            if not missing:
                return
            self.counts.asked += 1
            try:
                ask = partial(self._fetch, peer, heap.page_size, _wants(missing))
                pages = await in_thread(self._pool.submit, self._post, ask)
            except (OSError, Damaged) as error:
                self._silent.add(peer.id)
                said.append(f"{peer.id} is unreachable ({error})")
                continue
            self._silent.discard(peer.id)
            came = {one.slot: page for one, page in zip(missing, pages, strict=True) if page is not None}
            if len(came) < len(missing):
                said.append(f"{peer.id} {DOES_NOT_HAVE}")
            if came:
                await self._restore(heap, came, said)
            for one in [one for one in missing if one.slot in came and one.slot not in heap.rotten]:
                self._repaired(one, peer.id)
                missing.remove(one)
        for one in missing:
            self._not_found(one, said)

    async def _restore(self, heap: Heap, came: dict[int, bytes], said: list[str]) -> None:
        """Writes the received pages. Repaired slots are removed from the heap's set of rotten ones."""
        try:
            await in_thread(self._pool.submit, self._post, partial(heap.restore, came))
        except StillRotten as error:
            said.append(str(error))
        except asyncio.CancelledError:
            raise
        except BaseException as error:
            self._on_fatal(error)

    async def _name(self, batch: list[Lost]) -> None:
        """Finds out which pages the slots belong to, some leaves in each tick of the loop."""
        wanted = {one.slot: one for one in batch if not one.owners}
        if not wanted:
            return
        for found in owners_of(self._machine.registry, batch[0].heap, wanted):
            if found is None:
                await asyncio.sleep(0)
            elif len(wanted[found[0]].owners) < OWNERS_KEPT:
                wanted[found[0]].owners.append(found[1])

    def _let_go_if_unused(self, one: Lost) -> bool:
        """Drops a slot that nothing else refers to any more. Its content does not matter."""
        one.heap.collect()
        if one.heap.ref_of[one.slot] > 1 and one.slot in one.heap.rotten:
            return False
        one.heap.rotten.discard(one.slot)
        self._forget(one)
        return True

    def _repaired(self, one: Lost, peer: str) -> None:
        self.counts.repaired += 1
        first = one.owners[0] if one.owners else None
        facts: dict[str, Any] = {
            "space": first.space if first else None,
            "page": first.page if first else None,
            "peer": peer,
        }
        log.info("page.repaired", path=one.heap.path, slot=one.slot, **facts)
        self._tell("page.repaired", **facts)
        self._forget(one)

    def _not_found(self, one: Lost, said: list[str]) -> None:
        one.rounds += 1
        denied = [answer.endswith(DOES_NOT_HAVE) for answer in said]
        one.refusals += any(denied) and all(denied)
        one.denials += any(denied)
        one.why = f"no copy was found yet: {'; '.join(said) or 'this node has no peers'}"
        if one.rounds == 1 or one.rounds & (one.rounds - 1) == 0:
            log.error(
                "page.lost",
                where=one.where,
                tries=one.rounds,
                why=one.why,
                way_on=WAY_ON,
            )

    def _forget(self, one: Lost) -> None:
        self._lost.pop((one.heap.page_size, one.slot), None)
        one.heap.drop(one.slot)
        self._answer()

    def _answer(self) -> None:
        """Wakes operations whose damage is repaired."""
        left = []
        for damage, waiting in self._waiting:
            if not waiting:
                continue
            if damage.settled:
                (done,) = waiting
                waiting.clear()
                done(None)
            else:
                left.append((damage, waiting))
        self._waiting = left


def _wants(lost: list[Lost]) -> np.ndarray:
    """Makes rows of frames.WANT. Each round names another place where the page may be."""
    wants = np.zeros(len(lost), frames.WANT)
    for row, one in zip(wants, lost, strict=True):
        row["digest"] = one.heap.digests[one.slot]
        if one.owners:
            owner = one.owners[one.rounds % len(one.owners)]
            row["uid"], row["page"], row["version"] = owner.uid, owner.page, owner.version
    return wants


# ------------------------------------------------------------------
# Requests pages from one peer by their digests, at its transfer listener. Blocking, for a thread of its own.

PURPOSE: Final = "repair"
SILENCE_MS: Final = 2_000
WAITS_MAX: Final = 100  # one every 100 ms: a peer that only sends these is left after ten seconds
REQUEST: Final = 1


def fetch_pages(link: TransferContext, peer: PeerAddress, page_size: int, wants: np.ndarray) -> list[bytes | None]:
    """Returns the pages of `wants` (rows of frames.WANT, one frame at most) that `peer` has, each verified by its
    digest.

    Raises OSError if the peer can't be asked, Damaged if it breaks the protocol.
    """
    kind, body = _ask(
        link, peer, "", frames.encode_frame(FrameKind.FIND_PAGES, REQUEST, frames.encode_wants(page_size, wants))
    )
    if kind is not FrameKind.FOUND_PAGES:
        raise Damaged(f"expected pages, got {kind.name}")
    pages = frames.decode_found(body, len(wants), page_size)
    for page, want in zip(pages, wants, strict=True):
        if page is not None and page_digest(page) != want["digest"].tobytes():
            raise Damaged(f"a page from {peer.id} does not match its digest")
    return pages


def has_state(link: TransferContext, peer: PeerAddress, index_min: int) -> bool:
    """True if `peer` serves a state that has applied everything up to `index_min`. Raises OSError or Damaged."""
    asked = frames.encode_control(FrameKind.GET_MANIFEST, frames.GetManifest(index_min, b""), REQUEST)
    return _ask(link, peer, "probe", asked)[0] is FrameKind.MANIFEST


def _ask(link: TransferContext, peer: PeerAddress, transfer: str, frame: bytes) -> tuple[FrameKind, bytearray]:
    wire = dial(
        peer.host,
        peer.port,
        peer=peer.id,
        connect_ms=SILENCE_MS,
        silence_ms=SILENCE_MS,
        tls=link.tls,
        sockets=link.sockets,
    )
    try:
        wire.send(
            frames.encode_control(FrameKind.HELLO, frames.TransferHello(link.cluster_id, link.node, transfer, PURPOSE))
        )
        header = wire.receive_header()
        body = wire.receive_body(header)
        if header.kind is not FrameKind.WELCOME:
            refusal = frames.decode_control(header.kind, body) if header.kind is FrameKind.REFUSED else header.kind.name
            raise Damaged(f"the handshake was refused: {refusal}")
        wire.send(frame)
        for _ in range(WAITS_MAX):
            header = wire.receive_header()
            body = wire.receive_body(header)
            if header.kind is not FrameKind.WAIT:
                return header.kind, body
    finally:
        wire.release()
    raise Damaged(f"the peer responded with WAIT {WAITS_MAX} times in a row")


# ------------------------------------------------------------------
# Finds the spaces, pages and versions that refer to a slot, to name damage and to ask peers. Examines every leaf.

LEAVES_A_SLICE: Final = 256


class Owner(NamedTuple):
    """Place where a slot is used as a page. `snapshot` is an id; None = the live state, 0 = an undo record."""

    space: str
    uid: int
    page: int
    version: int
    snapshot: int | None


def owners_of(registry: Registry, heap: Heap, slots: Iterable[int]) -> Iterator[tuple[int, Owner] | None]:
    """Yields (slot, owner) for every reference to one of `slots`; and None now and then, so that the caller can let
    others run.

    The state may change between two ticks, so each result is only as new as its tick.
    """
    wanted = np.fromiter(slots, np.uint32)
    seen: dict[int, list[tuple[int, int, int]]] = {}  # id of a leaf -> (slot, entry, version); leaves are shared
    kept: list[Leaf] = []  # keeps the leaves alive while their ids are in use
    looked = 0
    for uid in registry.by_uid:
        tables = registry.spaces.tables_with(uid, heap, wanted)
        name = registry.spaces.name_of(uid) if tables else ""
        for snapshot, leaves in tables:
            for number, leaf in list(leaves.items()):
                rows = seen.get(id(leaf))
                if rows is None:
                    rows = seen[id(leaf)] = _rows(leaf, wanted)
                    kept.append(leaf)
                    looked += 1
                    if looked % LEAVES_A_SLICE == 0:
                        yield None
                for slot, at, version in rows:
                    yield slot, Owner(name, uid, number << 8 | at, version, snapshot)
        looked += 1
        if looked % LEAVES_A_SLICE == 0:
            yield None


def _rows(leaf: Leaf, wanted: np.ndarray) -> list[tuple[int, int, int]]:
    hits = np.flatnonzero(np.isin(leaf.slots, wanted)) if len(wanted) > 1 else np.flatnonzero(leaf.slots == wanted[0])
    return [(leaf.slot_of[at], at, leaf.version_of[at]) for at in hits.tolist()]

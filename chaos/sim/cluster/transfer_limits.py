"""Checks invariant 7 in every run: an install loses no progress.

- A transfer never requests a verified page again, even after cuts and kills. But a power cut may lose pages that were
  not durable, and a disk that rots or fails to sync may lose any.
- The receiver requests a page again only if its sender was lost, refused, lacked the page, or sent wrong bytes.
- Each such interruption repeats at most one window (1 MiB).
- A restarted receiver keeps the progress of the earlier process.
- `done_bytes` never falls while a process lives, and exceeds neither the verified bytes nor `total_bytes`.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final

from lastgood_server.chaos.sim.cluster.patches import Patches
from lastgood_server.cluster.transfer.client import TransferClient
from lastgood_server.cluster.transfer.frames import FrameKind
from lastgood_server.cluster.transfer.receiver import FetchRequest, Receiver
from lastgood_server.cluster.transfer.registry import Tracked
from lastgood_server.cluster.transfer.slot_pool import SlotPool
from lastgood_server.cluster.transfer.store import TransferStore

if TYPE_CHECKING:
    from lastgood_server.chaos.sim.cluster.checker import Checker
    from lastgood_server.chaos.sim.cluster.node import SimNode

AGAIN_BYTES_MAX: Final = 1 << 20  # an interruption
PACKED_BYTES_MAX: Final = 64  # more than its bytes that a chunk takes on the wire, which is what is counted as done
RULE: Final = "7 transfer"
Page = tuple[int, bytes]  # size and digest
Strike = Callable[[str, str | None], None]


@dataclass
class Owed:
    """One request that is on its way; `received`: wholly here, being verified."""

    pages: set[Page]
    received: bool = False


@dataclass
class InstallSeen:
    """Observations of the transfer to one node, over all its lives."""

    verified: set[Page] = field(default_factory=set)
    durable: set[Page] = field(default_factory=set)
    asked: set[Page] = field(default_factory=set)
    owed: dict[int, Owed] = field(default_factory=dict)
    let_go: bool = False  # installed, or not needed any more: the file goes
    again_bytes: int = 0
    interruptions: int = 0


class TransferLimits:
    """One run's, part of its checker. `observe` looks into the product for as long as the patches last."""

    def __init__(self, checker: Checker) -> None:
        self._checker = checker
        self._installs: dict[str, InstallSeen] = defaultdict(InstallSeen)
        self._stores: dict[str, TransferStore] = {}
        self._done: dict[tuple[str, str], int] = {}
        self._waiting: tuple[int, Strike] | None = None

    # ---------------------------------------------------------------- lives

    def opened(self, node: SimNode) -> None:
        """A new process, with what the one before left on the disk."""
        store = self._stores[node.name] = node.runtime.transfers.fetcher._store
        self._done = {key: done for key, done in self._done.items() if key[0] != node.name}
        install = self._installs[node.name]
        if install.let_go:
            self._installs.pop(node.name)
        elif install.verified and store.transfer is None:
            self._dropped(node.name)

    def forget(self, name: str) -> None:
        """The disk with what that node had received is gone."""
        self._installs.pop(name, None)

    def _removed(self, name: str) -> None:
        """The file goes. While a process starts nobody has looked yet whether it is needed."""
        install = self._installs[name]
        if name not in self._stores and install.verified and not install.let_go and not self._unsound(name):
            self._dropped(name)
        install.let_go = True

    def _dropped(self, name: str) -> None:
        count = len(self._installs[name].verified)
        self._checker.bad(RULE, f"{name} drops {count} pages that an earlier process received, and nothing has rotted")

    @property
    def _running(self) -> str:
        """Whose code runs now."""
        world = self._checker.world
        return "-" if world is None else world.timeline.running

    def down(self, node: SimNode, why: str) -> None:
        """A kill leaves what was written; the power takes what was not durable."""
        install = self._installs[node.name]
        store = self._stores.pop(node.name, None)
        if store is not None:
            install.durable |= _pages_of(store)
        if self._unsound(node.name) or node.excused:
            self._installs.pop(node.name)
            return
        install.owed.clear()
        install.interruptions += 1
        if install.verified:
            self._checker.counts["installs_cut"] += 1
            self._checker.counts["installs_cut_before_a_sync"] += bool(install.verified - install.durable)
        if why == "power":
            install.verified &= install.durable

    def _unsound(self, name: str) -> bool:
        return name in self._checker.rotten or name in self._checker.excused

    def lie_in_wait(self, takes: int, strike: Strike) -> None:
        """`strike(receiver, sender)` when pages have been verified so many more times, inside the receiver's code; it
        replaces one that waits."""
        self._waiting = (takes, strike)

    def _spring(self, name: str) -> None:
        if self._waiting is None or self._checker.world is None:
            return
        takes, strike = self._waiting
        self._waiting = (takes - 1, strike) if takes > 1 else None
        if takes > 1:
            return
        runtime = self._checker.world.nodes[name].runtime
        rows = runtime.transfers.registry.rows() if runtime is not None else []
        senders = [row.peer for row in rows if row.direction == "in" and row.state not in ("done", "failed")]
        strike(name, senders[0] if senders else None)

    # ---------------------------------------------------------------- seams

    def observe(self, patches: Patches) -> None:
        """After plants and the nemesis have set theirs."""
        self._observe_pages(patches)
        self._observe_client(patches)
        update = Tracked.update

        def updated(tracked: Tracked, **fields: Any) -> None:
            update(tracked, **fields)
            if tracked.row.direction == "in":
                self._progressed(self._running, tracked)

        patches.set(Tracked, "update", updated)

    def _observe_pages(self, patches: Patches) -> None:
        take, forget, remove = SlotPool.write, TransferStore.forget, TransferStore.remove_file

        def taken(pool: SlotPool, ordinals: Any, received: memoryview) -> None:
            take(pool, ordinals, received)
            self._installs[self._running].verified |= _pages(pool, ordinals)
            self._spring(self._running)

        def forgotten(store: TransferStore) -> None:
            forget(store)
            self._installs.pop(self._running, None)

        def removed(store: TransferStore) -> None:
            self._removed(self._running)
            remove(store)

        patches.set(SlotPool, "write", taken)
        patches.set(TransferStore, "forget", forgotten)
        patches.set(TransferStore, "remove_file", removed)

    def _observe_client(self, patches: Patches) -> None:
        on, ask = TransferClient.on, TransferClient.ask

        def lives(client: TransferClient) -> bool:
            """False while a killed process unwinds, because its last messages are never delivered."""
            return client._hello.node in self._stores

        def heard(client: TransferClient, event: Any, *arguments: Any) -> None:
            if lives(client):
                self._heard(client, event, *arguments)
            on(client, event, *arguments)

        def asked(client: TransferClient, request: int, wanted: FetchRequest, *rest: Any) -> None:
            if wanted.kind is FrameKind.GET_PAGES and lives(client):
                self._asked(client, request, wanted)
            ask(client, request, wanted, *rest)

        patches.set(TransferClient, "on", heard)
        patches.set(TransferClient, "ask", asked)

    # ---------------------------------------------------------------- requests

    def _asked(self, client: TransferClient, request: int, ask: FetchRequest) -> None:
        name = client._hello.node
        install = self._installs[name]
        pages = _pages_asked(client, ask)
        self._checker.counts["pages_asked"] += len(pages)
        if known := pages & install.verified:
            self._checker.bad(RULE, f"{name} asks again for {len(known)} pages that it has verified")
        for owed in install.owed.values():
            if twice := pages & owed.pages:
                self._checker.bad(RULE, f"{name} asks for {len(twice)} pages that are on their way")
        again = sum(size for size, _ in pages & install.asked)
        install.again_bytes += again
        self._checker.counts["asked_again_bytes"] += again
        if install.again_bytes > install.interruptions * AGAIN_BYTES_MAX:
            text = f"{install.again_bytes} bytes again after {install.interruptions} interruptions"
            self._checker.bad(RULE, f"{name} asks for {text}")
        install.asked |= pages
        install.owed[request] = Owed(pages)

    def _heard(self, client: TransferClient, event: Any, *arguments: Any) -> None:
        """What ends a debt, or the right to what is owed."""
        install = self._installs[client._hello.node]
        if event is Receiver.answered and arguments[0] in install.owed:
            install.owed[arguments[0]].received = True
        elif event is Receiver.verified:
            request, _, _, absent = arguments
            install.owed.pop(request, None)
            for ask in absent:
                install.asked -= _pages_asked(client, ask)
        elif event is Receiver.rejected:
            install.owed.pop(arguments[0], None)
            install.interruptions += 1
        elif event in (Receiver.link_lost, Receiver.refused, Receiver.got_manifest):
            install.interruptions += 1
            install.owed = {request: owed for request, owed in install.owed.items() if owed.received}

    # ---------------------------------------------------------------- reported progress

    def _progressed(self, name: str, tracked: Tracked) -> None:
        row, store = tracked.row, self._stores.get(name)
        if store is None:
            return
        before = self._done.get((name, row.id), 0)
        self._done[name, row.id] = row.done_bytes
        if row.done_bytes < before:
            self._checker.bad(RULE, f"{name} shows {row.done_bytes} bytes done after {before}")
        if row.done_bytes > row.total_bytes:
            self._checker.bad(RULE, f"{name} shows {row.done_bytes} bytes done of {row.total_bytes}")
        pages = sum(int(pool.verified.sum()) * pool.heap.page_size for pool in list(store._pools.values()))
        held = pages + sum(nbytes + PACKED_BYTES_MAX for _, nbytes in list(store._chunks.values()))
        if row.done_bytes > held and row.done_bytes > before:
            self._checker.bad(RULE, f"{name} shows {row.done_bytes} bytes done, {held} were verified")


def _pages(pool: SlotPool, ordinals: Any) -> set[Page]:
    return {(pool.heap.page_size, digest.tobytes()) for digest in pool.digests[ordinals]}


def _pages_of(store: TransferStore) -> set[Page]:
    """All that is durable."""
    return {page for pool in list(store._pools.values()) for page in _pages(pool, pool.durable)}


def _pages_asked(client: TransferClient, ask: Any) -> set[Page]:
    pool, ordinals = client._store._current_round().pages_of(ask)[:2]
    return _pages(pool, ordinals)

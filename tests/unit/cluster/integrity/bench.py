"""Connects a repairer to a node with corrupt pages and to fake peers."""

import asyncio
from collections.abc import Callable

import numpy as np

from lastgood_server.cluster.integrity.pages import PageRepairer
from lastgood_server.cluster.transfer.page_finder import PageFinder
from lastgood_server.cluster.transfer.settings import PeerAddress
from lastgood_server.node.log.commands import CreateSpaceOp, TakeSnapshotsOp, Tx
from tests.unit.node.rig import Rig
from tests.unit.node.rot import Rotter, slot_of

PAGE = 4096


class AtOnce:
    """A pool that does it now."""

    def submit(self, work: Callable[[], object]) -> None:
        work()

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        pass


class Bench:
    """A rotten rig, peers that are finders over other rigs (or anything callable), and a repairer between them."""

    def __init__(self, rig: Rig, **peers) -> None:
        self.rig = rig
        self.peers = peers
        self.told: list[tuple[str, dict]] = []
        self.fatal: list[BaseException] = []
        self.stuck = 0
        self.repairer = PageRepairer(
            machine=rig.machine,
            heaps=rig.heaps,
            peers=lambda: [PeerAddress(name, "h", 1) for name in self.peers],
            fetch=self._fetch,
            pool=AtOnce(),
            post=lambda work: work(),
            emit_event=lambda kind, **facts: self.told.append((kind, facts)),
            on_fatal=self.fatal.append,
            on_stuck=self._stuck,
        )

    def _fetch(self, peer: PeerAddress, page_size: int, wants: np.ndarray) -> list[bytes | None]:
        return self.peers[peer.id](page_size, wants)

    def _stuck(self, hopeless: bool) -> None:
        self.stuck += 1

    def repair(self) -> None:
        """One round over all peers."""
        asyncio.run(self.repairer._run_round())


def finder(rig: Rig) -> Callable[[int, np.ndarray], list[bytes | None]]:
    return PageFinder(machine=rig.machine, heaps=rig.heaps, on_loop=lambda work: work()).find


def story() -> Rig:
    rig = Rig()
    rig.apply(CreateSpaceOp("a"), *[Tx("a", [(page * PAGE, bytes([page + 1]) * PAGE)]) for page in range(4)])
    rig.apply(TakeSnapshotsOp(["a"]))
    rig.root(rig.machine.registry.by_name["a"].uid, 1)
    return rig


def rotten(*pages: int) -> tuple[Rig, bytes]:
    rig = story()
    right = rig.bytes_of("a")
    for page in pages:
        Rotter(rig.heaps).rot(*slot_of(rig, "a", page), unread=True)
    return rig, right

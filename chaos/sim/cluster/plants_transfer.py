"""Planted bugs in transfers that only waste work: received data is forgotten, requested twice, or counted too early."""

from __future__ import annotations

from typing import Any

import numpy as np

from lastgood_server.chaos.sim.cluster.patches import Patches
from lastgood_server.chaos.sim.cluster.planting import (
    INSTALLS,
    LAGGARDS,
    SHORT,
    planted,
)
from lastgood_server.cluster.transfer.frames import Damaged
from lastgood_server.cluster.transfer.receiver import FetchRequest, Receiver
from lastgood_server.cluster.transfer.slot_pool import SlotPool
from lastgood_server.cluster.transfer.store import TransferStore


@planted("transfer", INSTALLS, sizes=SHORT)
def progress_forgotten(patches: Patches) -> None:
    """After a kill, pages past the durable mark are asked for again."""
    patches.set(SlotPool, "find_written", lambda self: np.empty(0, np.int64))


@planted("transfer", INSTALLS, sizes=SHORT)
def leftovers_dropped(patches: Patches) -> None:
    """Pages that a killed process had received are dropped."""
    begin = TransferStore.open

    def impatient(self: TransferStore) -> bool:
        if begin(self):
            self.discard()
            begin(self)
        return False

    patches.set(TransferStore, "open", impatient)


@planted("transfer", LAGGARDS, sizes=SHORT)
def asked_twice(patches: Patches) -> None:
    """One request of a plan is made twice."""
    planned = Receiver.planned

    def doubled(self: Receiver, round_: int, asks: tuple[FetchRequest, ...]) -> None:
        planned(self, round_, asks + asks[:1])

    patches.set(Receiver, "planned", doubled)


@planted("transfer", {"lag": 2.0, "bad_page": 4.0}, sizes={**SHORT, "space_count": 1, "padding_bytes": 8192})
def unverified_counted(patches: Patches) -> None:
    """Pages that are not what they should be count as done."""
    take = TransferStore.take_pages

    def hopeful(self: TransferStore, ask: Any, *rest: Any) -> Any:
        try:
            return take(self, ask, *rest)
        except Damaged:
            self.done_bytes += ask.nbytes
            raise

    patches.set(TransferStore, "take_pages", hopeful)

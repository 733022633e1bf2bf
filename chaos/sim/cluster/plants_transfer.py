"""Planted bugs in snapshot transfers that waste work or misreport progress, but corrupt no data.

Each docstring describes the faulty behaviour.

`@planted(group, fault weights, sizes=overrides of Scenario fields)` registers a bug for `--plant`, under the name of
its function. The weights and overrides steer a run towards the bug.
"""

from typing import Any

import numpy as np

from lastgood_server.chaos.sim.cluster.patches import Patches
from lastgood_server.chaos.sim.cluster.planting import (
    INSTALLS,
    LAGGARDS,
    planted,
)
from lastgood_server.chaos.sim.cluster.planting import (
    SHORT as SHORT_JOURNAL,
)
from lastgood_server.cluster.transfer.frames import InvalidTransferData
from lastgood_server.cluster.transfer.receiver import FetchRequest, Receiver
from lastgood_server.cluster.transfer.slot_pool import SlotPool
from lastgood_server.cluster.transfer.store import TransferStore


@planted("transfer", INSTALLS, sizes=SHORT_JOURNAL)
def progress_forgotten(patches: Patches) -> None:
    """After a kill, the pages that were written since the last sync are requested again."""
    patches.set(SlotPool, "find_written", lambda self: np.empty(0, np.int64))


@planted("transfer", INSTALLS, sizes=SHORT_JOURNAL)
def leftovers_dropped(patches: Patches) -> None:
    """Pages that a killed process had received are dropped."""
    open_store = TransferStore.open

    def open_and_discard(self: TransferStore) -> bool:
        if open_store(self):
            self.discard()
            open_store(self)
        return False

    patches.set(TransferStore, "open", open_and_discard)


@planted("transfer", LAGGARDS, sizes=SHORT_JOURNAL)
def asked_twice(patches: Patches) -> None:
    """The first request of each round is sent twice."""
    on_planned = Receiver.planned

    def duplicate_first_request(self: Receiver, round_no: int, requests: tuple[FetchRequest, ...]) -> None:
        on_planned(self, round_no, requests + requests[:1])

    patches.set(Receiver, "planned", duplicate_first_request)


@planted("transfer", {"lag": 2.0, "bad_page": 4.0}, sizes={**SHORT_JOURNAL, "space_count": 1, "padding_bytes": 8192})
def unverified_counted(patches: Patches) -> None:
    """Pages that fail verification count as progress."""
    store_pages = TransferStore.store_pages

    def count_corrupt_pages(self: TransferStore, request: Any, *rest: Any) -> Any:
        try:
            return store_pages(self, request, *rest)
        except InvalidTransferData:
            self.done_bytes += request.nbytes
            raise

    patches.set(TransferStore, "store_pages", count_corrupt_pages)

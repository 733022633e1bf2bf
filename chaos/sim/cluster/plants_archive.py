"""Planted bugs of the archive."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

import numpy as np

from lastgood_server.chaos.sim.cluster.patches import Patches
from lastgood_server.chaos.sim.cluster.planting import KILLS, LAGGARDS, SHORT, planted
from lastgood_server.chaos.sim.cluster.scenario import AMPLE_BYTES, FILLED, SPANS_MS
from lastgood_server.node.archive import run_copy, run_lookup
from lastgood_server.node.archive.records import AUTHOR, Gatherer, Records
from lastgood_server.node.archive.run_lookup import Between
from lastgood_server.node.archive.runs import Recorded, Runs
from lastgood_server.node.archive.shelves import Batch, Fate
from lastgood_server.wal.undo_log import UndoLog

CALM: Final = {"mend": 1.0}
YOUNG: Final[dict[str, Any]] = {"archive_bytes": AMPLE_BYTES, "span_ms": SPANS_MS[0]}
OLD: Final[dict[str, Any]] = {"archive_bytes": AMPLE_BYTES, "span_ms": SPANS_MS[-1]}


@planted("archive", CALM, nodes=1, sizes=OLD)
def later_state(patches: Patches) -> None:
    """A time whose state is no longer kept means the next state that is."""
    version_at = run_lookup.version_at

    def next_kept(*args: Any, **more: Any) -> Between:
        low, high, _ = found = version_at(*args, **more)
        return found if high is None or (low == high and found.is_stored) else Between(high + 1, high + 1)

    patches.set(run_lookup, "version_at", next_kept)


@planted("archive", LAGGARDS, sizes={**YOUNG, **SHORT})
def unknown_unchanged(patches: Patches) -> None:
    """A space counts as unchanged during a gap in the archive."""
    version_at = run_lookup.version_at

    def last_known(*args: Any, **more: Any) -> Between:
        low, high, _ = found = version_at(*args, **more)
        return found if low == high else Between(low, low)

    patches.set(run_lookup, "version_at", last_known)


@planted("archive", CALM, nodes=1, sizes=YOUNG)
def next_author(patches: Patches) -> None:
    """A change gets the author of its neighbour."""
    of = Gatherer.of

    def shifted(self: Gatherer, first_uid: int, last_uid: int) -> Records:
        records = of(self, first_uid, last_uid)
        heads = records.heads.copy()
        heads[:, AUTHOR] = np.roll(heads[:, AUTHOR], -1)
        return records._replace(heads=heads)

    patches.set(Gatherer, "of", shifted)


@planted("archive", CALM, nodes=1, sizes={**FILLED, "span_ms": SPANS_MS[1]})
def dead_rooms_stay(patches: Patches) -> None:
    """A full archive spares deleted spaces, and living ones lose their past."""
    quiet_ones, thin = Runs._quiet_ones, Runs.thin

    def sparing_the_dead(self: Runs, batch: Batch, fates: Mapping[int, Fate], now_ms: int) -> int:
        with Patches() as briefly:
            dead = [uid for uid, fate in fates.items() if fate is Fate.DELETED]
            briefly.set(Runs, "_quiet_ones", lambda _, uids, cut: quiet_ones(self, dead, cut))
            return thin(self, batch, dict.fromkeys(fates, Fate.LIVING), now_ms)

    patches.set(Runs, "thin", sparing_the_dead)


@planted("archive", KILLS, nodes=1, sizes=YOUNG)
def period_unsynced(patches: Patches) -> None:
    """The undo log drops segments before their period is durable."""
    record = Runs.record

    def without_commit(self: Runs, recorded: Recorded) -> None:
        with Patches() as briefly:
            briefly.set(Runs, "commit", lambda _: None)
            record(self, recorded)

    patches.set(Runs, "record", without_commit)


@planted("archive", KILLS, nodes=1, sizes=YOUNG)
def hold_forgotten(patches: Patches) -> None:
    """After a start, the undo log does not keep the segments that the archive has yet to read."""
    follow = UndoLog.follow
    patches.set(UndoLog, "follow", lambda self, position: follow(self, position or self.tail))


@planted("archive", LAGGARDS, sizes={**YOUNG, **SHORT})
def gaps_stay_empty(patches: Patches) -> None:
    """Members offer nothing for the gaps of another."""
    patches.set(run_copy, "parcel_for", lambda *args, **more: run_copy.Parcel([], []))

"""Copies the samples of large states from one node's archive into the gaps of another's. Runs on the archive's thread.

Nodes sample different versions. The receiver therefore extends its own chain backwards: first by a delta that it
computes itself, from its oldest sample to the peer's next older one, and from there by the peer's deltas. Each step
leaves a valid chain, whose oldest version tells where to resume.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import groupby
from typing import Final, NamedTuple

import zstandard

from lastgood_server.node.archive import lookup
from lastgood_server.node.archive.deltas import Delta, StateRef
from lastgood_server.node.archive.gaps import GAP_MS, Gap
from lastgood_server.node.archive.run_copy import PARCEL_BYTES, Rejected
from lastgood_server.node.archive.sampling import Samples
from lastgood_server.node.archive.shelves import DAYS, MINUTE_MS
from lastgood_server.node.archive.store import LARGE, Place, Row, TooLarge
from lastgood_server.node.pages.heap import RottenSlot

DELTAS_MAX: Final = 4_096  # in one offer


class Offer(NamedTuple):
    """What a node has before a version. `place`: its newest sample there. `rows`: consecutive deltas of one `level`
    that lead back from that version, newest first, as (body, checksums). `has_rows`: there are such deltas, even if
    they were not requested."""

    place: Place
    level: int
    has_rows: bool
    rows: list[tuple[bytes, bytes]]


def offer_for(samples: Samples, gap: Gap, since_ms: int, *, with_rows: bool) -> Offer | None:
    """Returns the newest samples between the two versions of a gap that lasted until `since_ms` or longer."""
    if samples.newest(gap.uid) is None:
        return None
    place, _ = lookup.beside(samples, gap.uid, gap.high)
    if place is None or place.lvc <= gap.low or place.until_ms < since_ms:
        return None
    level, _ = next(lookup.leveled_steps_from(samples, gap.uid, place.lvc), (0, None))
    deltas, nbytes = list[Delta](), 0
    for own_level, delta in lookup.leveled_steps_from(samples, gap.uid, gap.high) if with_rows else ():
        is_full = nbytes >= PARCEL_BYTES or len(deltas) >= DELTAS_MAX
        # Another member may have what this one has skipped, so the receiver chooses again there.
        skips = not own_level and delta.newer_ms - delta.until_ms > MINUTE_MS
        if delta.lvc <= gap.low or delta.until_ms < since_ms or (deltas and (is_full or skips or own_level != level)):
            break
        level, nbytes = own_level, nbytes + sum(map(len, delta.differences))
        deltas.append(delta)
    first_level, first = next(lookup.leveled_steps_from(samples, gap.uid, gap.high), (0, None))
    has_rows = first is not None and first.lvc == place.lvc
    groups = groupby(deltas, lambda delta: delta.lvc if level else delta.until_ms // MINUTE_MS)
    return Offer(
        place, first_level if has_rows else level, has_rows, [samples.packed(Row.of(*group)) for _, group in groups]
    )


def hole_in(samples: Samples, gap: Gap) -> Gap | None:
    """Returns the newest part of a gap that lacks samples, as the own samples around it; `low` is -1 if there is no
    older one. The file must have a sample from `gap.high` on."""
    uid, (_, after) = gap.uid, lookup.beside(samples, gap.uid, gap.high - 1)
    if after is None:
        return None
    start = next(chain.start for chain in lookup.chains(samples, uid, gap.low) if after.lvc in chain)
    if start > gap.low:
        _, after = lookup.beside(samples, uid, start - 1)
    before, _ = lookup.beside(samples, uid, after.lvc if after else start)
    if after is None or (start <= gap.low and (before is None or before.lvc > gap.low)):
        return None
    return Gap(uid, -1 if before is None else before.lvc, after.lvc, before.until_ms if before else 0, after.made_ms)


def is_bridged(samples: Samples, hole: Gap) -> bool:
    """Tells whether a delta leads across a hole, because the undo log still had the state before it."""
    return lookup.delta_from(samples, hole.uid, hole.high) is not None


def open_up(samples: Samples, hole: Gap, upper: StateRef) -> bool:
    """Splits a chain at the delta that leads across a hole. The older part keeps the anchor, and `upper`, the state
    after the hole, becomes the anchor of the newer part. Returns False if that is not possible."""
    uid = hole.uid
    bridge, head = lookup.delta_from(samples, uid, hole.high), samples.head(uid, "lvc >= ? ORDER BY lvc", hole.high)
    if bridge is None or head is None or head.anchor is None or head.anchor > bridge.lvc:
        return False
    if not lookup.has_finer_way(samples, uid, bridge.lvc) or not samples.anchor(upper):
        return False
    samples.ask("UPDATE head SET anchor = ? WHERE uid = ? AND lvc = ?", (upper.lvc, uid, head.lvc))
    facts = bridge.lvc, bridge.epoch, bridge.size, bridge.checksum, bridge.made_ms, bridge.until_ms, head.anchor
    samples.ask("INSERT INTO head VALUES(?, ?, ?, ?, ?, ?, ?, ?)", (uid, *facts))
    samples.clear(uid, bridge.lvc, hole.high)
    samples.commit()
    return True


def add_bridge(samples: Samples, upper: StateRef, older: StateRef, offer: Offer) -> bool:
    """Extends the chain that begins with `upper` by the peer's state `older`. Returns False if it does not fit."""
    samples.clear(upper.uid, older.lvc, upper.lvc)
    try:
        delta, is_large = samples.delta(upper, older, offer.place.until_ms)
    except (RottenSlot, TooLarge):
        return False
    _add(samples, upper.uid, LARGE if is_large else offer.level, [[delta]])
    return True


def add_rows(samples: Samples, hole: Gap, offer: Offer) -> bool:
    """Extends the chain that begins at the end of a hole by the peer's deltas. Raises Rejected."""
    try:
        rows = [samples.deltas(*row) for row in offer.rows]
    except zstandard.ZstdError as error:
        raise Rejected(f"a row of samples is damaged: {error}") from error
    samples.clear(hole.uid, rows[-1][-1].lvc, hole.high)
    _add(samples, hole.uid, offer.level, rows)
    return True


def _add(samples: Samples, uid: int, level: int, rows: Sequence[Sequence[Delta]]) -> None:
    oldest, newest = rows[-1][-1], rows[0][0]
    for deltas in rows:
        samples.insert(uid, level, Row.of(*deltas))
    samples.cover(uid, since_ms=oldest.until_ms)
    samples.ask(
        "UPDATE gap SET end_ms = ? WHERE uid = ? AND level >= ? AND end_ms BETWEEN ? AND ?",
        (oldest.made_ms, uid, min(level, DAYS), oldest.made_ms, newest.newer_ms + GAP_MS),
    )
    samples.commit()


def close(samples: Samples, hole: Gap, *, is_filled: bool) -> None:
    """Notes that the peers have nothing more for a hole. `is_filled`: one of them has no gap there."""
    samples.cover(hole.uid)
    if is_filled:
        samples.ask("DELETE FROM gap WHERE uid = ? AND end_ms <= ?", (hole.uid, hole.until_ms + GAP_MS))
    samples.commit()

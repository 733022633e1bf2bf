"""Copies the samples of large states from one node's archive into the gaps of another's. Runs on the archive's thread.

Nodes sample different versions. The receiver therefore extends its own chain of deltas backwards: first by a *bridge*,
a delta that it computes from its oldest sample to the peer's next older one, and then by the peer's deltas. Each step
leaves a valid chain, whose oldest version shows where to resume.

A *gap* is a range of versions that is registered to be fetched. An *unsampled range* lies between two of the
receiver's samples, and is the next one to fill. The *head* of a chain is its newest state, and its *anchor* is a state
that is stored completely. The SQL column `level` holds the *tier*, which is the resolution of a delta (store.py).
"""

import struct
from collections.abc import Sequence
from itertools import groupby
from typing import Final, NamedTuple

import zstandard

from lastgood_server.node.archive import lookup
from lastgood_server.node.archive.delta_rows import DeltaRow
from lastgood_server.node.archive.deltas import Delta, StateRef
from lastgood_server.node.archive.gaps import SAMPLE_INTERVAL_MS_MAX, Gap
from lastgood_server.node.archive.retention_tiers import DAY_TIER, MINUTE_MS, SECOND_TIER
from lastgood_server.node.archive.run_copy import PARCEL_BYTES, HistoryRejected
from lastgood_server.node.archive.sampling import SamplesDatabase
from lastgood_server.node.archive.store import LARGE_DELTA_CODE, DeltaTooLarge, VersionInterval
from lastgood_server.node.pages.heap import CorruptSlot

DELTAS_PER_OFFER_MAX: Final = 4_096
NO_ROW_ID: Final = 0  # for a row that is not stored yet
NO_OLDER_SAMPLE: Final = -1  # the `low` of an unsampled range that precedes all samples on this node


class SampleOffer(NamedTuple):
    """The samples that a node has before a requested version."""

    newest_sample: VersionInterval  # its newest sample before that version
    tier: int  # the tier of the deltas
    can_supply_rows: bool  # whether it has deltas that lead back from that version, even if they were not requested
    # These deltas, newest first, as the columns `body` and `checksums`. A view avoids a copy of the response.
    rows: list[tuple[memoryview, bytes]]


def offer_for(samples: SamplesDatabase, gap: Gap, since_ms: int, *, with_rows: bool) -> SampleOffer | None:
    """Describes the newest samples within a gap, ignoring any that were replaced before `since_ms`.

    The offer includes their deltas only if `with_rows` is set. Returns None if there are no such samples.
    """
    if samples.newest(gap.uid) is None:
        return None
    newest_sample, _ = lookup.samples_around_version(samples, gap.uid, gap.high)
    if newest_sample is None or newest_sample.lvc <= gap.low or newest_sample.until_ms < since_ms:
        return None
    tier, _ = next(lookup.finest_deltas_from(samples, gap.uid, newest_sample.lvc), (SECOND_TIER, None))
    deltas: list[Delta] = []
    nbytes = 0
    for delta_tier, delta in lookup.finest_deltas_from(samples, gap.uid, gap.high) if with_rows else ():
        is_full = nbytes >= PARCEL_BYTES or len(deltas) >= DELTAS_PER_OFFER_MAX  # the limits of one response
        # Another member may have the samples that this one has skipped, so the offer ends before them.
        skips_samples = delta_tier == SECOND_TIER and delta.newer_ms - delta.until_ms > MINUTE_MS
        is_too_old = delta.lvc <= gap.low or delta.until_ms < since_ms
        needs_new_offer = is_full or skips_samples or delta_tier != tier
        if is_too_old or (deltas and needs_new_offer):
            break
        tier = delta_tier
        differences = samples.load(gap.uid, delta)
        nbytes += sum(map(len, differences))
        deltas.append(delta._replace(differences=differences))
    first_tier, first_delta = next(lookup.finest_deltas_from(samples, gap.uid, gap.high), (SECOND_TIER, None))
    has_rows = first_delta is not None and first_delta.lvc == newest_sample.lvc
    # A row of tier 0 holds the deltas of one minute. In other tiers, each delta has its own row.
    groups = groupby(deltas, lambda delta: delta.lvc if tier else delta.until_ms // MINUTE_MS)
    rows = (samples.codec.encode(*group) for _, group in groups)
    return SampleOffer(
        newest_sample,
        first_tier if has_rows else tier,
        has_rows,
        [(memoryview(row.body), row.checksums) for row in rows],
    )


def newest_unsampled_range(samples: SamplesDatabase, gap: Gap) -> Gap | None:
    """Returns the newest unsampled range of a gap, or None. Its `low` may be NO_OLDER_SAMPLE.

    `samples` must contain a sample of the version `gap.high` or later.
    """
    uid = gap.uid
    _, after = lookup.samples_around_version(samples, uid, gap.high - 1)
    if after is None:
        return None
    chain_start_lvc = next(
        chain.start for chain in lookup.reachable_chains(samples, uid, gap.low) if after.lvc in chain
    )
    if chain_start_lvc > gap.low:
        _, after = lookup.samples_around_version(samples, uid, chain_start_lvc - 1)
    before, _ = lookup.samples_around_version(samples, uid, after.lvc if after else chain_start_lvc)
    is_covered = chain_start_lvc <= gap.low and (before is None or before.lvc > gap.low)
    if after is None or is_covered:
        return None
    if before is not None:
        return Gap(uid, before.lvc, after.lvc, before.until_ms, after.created_ms)
    if gap.low > 0:  # older samples are missing only if another gap says so
        return Gap(uid, gap.low, after.lvc, gap.since_ms, after.created_ms)
    return Gap(uid, NO_OLDER_SAMPLE, after.lvc, 0, after.created_ms)


def has_delta_across(samples: SamplesDatabase, unsampled: Gap) -> bool:
    """Returns whether a delta leads across an unsampled range.

    The sampler writes such a delta if the undo log still has the state before the range.
    """
    return lookup.delta_from(samples, unsampled.uid, unsampled.high) is not None


def split_chain_at(samples: SamplesDatabase, unsampled: Gap, newer: StateRef) -> bool:
    """Splits a chain at the delta that leads across an unsampled range.

    The older part keeps the anchor, and `newer`, the state after the range, becomes the anchor of the newer part.
    Returns False if that is not possible.
    """
    uid = unsampled.uid
    spanning_delta = lookup.delta_from(samples, uid, unsampled.high)
    head = samples.find_chain_head(uid, "lvc >= ? ORDER BY lvc", unsampled.high)
    if spanning_delta is None or head is None or head.anchor is None or head.anchor > spanning_delta.lvc:
        return False
    if not lookup.can_drop_deltas_across(samples, uid, spanning_delta.lvc) or not samples.try_store_anchor(newer):
        return False
    samples.execute("UPDATE head SET anchor = ? WHERE uid = ? AND lvc = ?", (newer.lvc, uid, head.lvc))
    older_head = (
        spanning_delta.lvc,
        spanning_delta.epoch,
        spanning_delta.size,
        spanning_delta.checksum,
        spanning_delta.created_ms,
        spanning_delta.until_ms,
        head.anchor,
    )
    samples.execute("INSERT INTO head VALUES(?, ?, ?, ?, ?, ?, ?, ?)", (uid, *older_head))
    samples.delete_deltas_between(uid, spanning_delta.lvc, unsampled.high)
    samples.commit()
    return True


def add_bridge(samples: SamplesDatabase, newer: StateRef, older: StateRef, offer: SampleOffer) -> bool:
    """Extends the chain that begins with `newer` by the peer's state `older`. Returns whether it did.

    This fails if the delta exceeds the disk budget or a page is corrupt.
    """
    samples.delete_deltas_between(newer.uid, older.lvc, newer.lvc)
    older_sample = VersionInterval(older.lvc, older.at_ms, offer.newest_sample.until_ms)
    try:
        row, is_large = samples.compute_row(newer, older, older_sample.until_ms)
    except CorruptSlot, DeltaTooLarge:
        return False
    _insert_rows(samples, newer.uid, LARGE_DELTA_CODE if is_large else offer.tier, [row], older_sample, newer.at_ms)
    return True


def join_chains(samples: SamplesDatabase, newer: StateRef, older: StateRef, until_ms: int) -> None:
    """Joins the chain that begins with `newer` to the one that ends with `older`, which was current until `until_ms`.

    The joined chain needs only one anchor. Nothing changes if the delta exceeds the disk budget or a page is corrupt.
    """
    uid = newer.uid
    _, oldest_sample = lookup.samples_around_version(samples, uid, newer.lvc - 1)
    newer_head = samples.find_chain_head(uid, "lvc >= ? ORDER BY lvc", newer.lvc)
    older_head = samples.find_chain_head(uid, "lvc = ?", older.lvc)
    if oldest_sample is None or newer_head is None:
        return
    newer = newer._replace(at_ms=oldest_sample.created_ms)
    older_sample = VersionInterval(older.lvc, older.at_ms, max(until_ms, older.at_ms))
    try:
        row, is_large = samples.compute_row(newer, older, older_sample.until_ms)
    except CorruptSlot, DeltaTooLarge:
        return
    if older_head is not None:
        if newer_head.anchor is not None:
            samples.delete_former_anchor(uid, newer_head)
        samples.execute(
            "UPDATE head SET anchor = ? WHERE uid = ? AND lvc = ?", (older_head.anchor, uid, newer_head.lvc)
        )
        samples.execute("DELETE FROM head WHERE uid = ? AND lvc = ?", (uid, older.lvc))
    _insert_rows(samples, uid, LARGE_DELTA_CODE if is_large else SECOND_TIER, [row], older_sample, newer.at_ms)
    samples.merge_uncovered(uid)


def add_rows(samples: SamplesDatabase, unsampled: Gap, offer: SampleOffer) -> bool:
    """Extends the chain that begins at the end of an unsampled range by the peer's deltas. Raises HistoryRejected.

    It empties `offer.rows`, to free them early. It always returns True, so that the caller can handle the result like
    that of `add_bridge`.
    """
    try:
        deltas_by_row = [samples.codec.read(NO_ROW_ID, *row) for row in offer.rows]
    except (zstandard.ZstdError, struct.error) as error:
        raise HistoryRejected(f"a row of samples is damaged: {error}") from error
    rows = [
        DeltaRow(deltas[0].newer_lvc, deltas[-1].lvc, deltas[0].until_ms, *columns)
        for deltas, columns in zip(deltas_by_row, offer.rows, strict=True)
    ]
    offer.rows.clear()
    oldest = deltas_by_row[-1][-1]
    oldest_sample = VersionInterval(oldest.lvc, oldest.created_ms, oldest.until_ms)
    samples.delete_deltas_between(unsampled.uid, oldest.lvc, unsampled.high)
    _insert_rows(samples, unsampled.uid, offer.tier, rows, oldest_sample, deltas_by_row[0][0].newer_ms)
    return True


def _insert_rows(
    samples: SamplesDatabase, uid: int, tier: int, rows: Sequence[DeltaRow], oldest: VersionInterval, newest_ms: int
) -> None:
    """Inserts rows of deltas, given newest first, shortens the recorded gap that they adjoin, and commits.

    The deltas lead from a state that was created at `newest_ms` back to the sample `oldest`.
    """
    for row in rows:
        samples.backfill(uid, tier, row)
    samples.merge_uncovered(uid, skip_interval_at_ms=oldest.until_ms)
    samples.execute(
        "UPDATE gap SET end_ms = ? WHERE uid = ? AND level >= ? AND end_ms BETWEEN ? AND ?",
        (oldest.created_ms, uid, min(tier, DAY_TIER), oldest.created_ms, newest_ms + SAMPLE_INTERVAL_MS_MAX),
    )
    samples.commit()


def finish_unsampled_range(samples: SamplesDatabase, unsampled: Gap, *, is_filled: bool) -> None:
    """Finishes an unsampled range for which the peers have no more samples.

    With `is_filled`, a peer has confirmed that nothing is missing there, so the range no longer counts as a gap.
    """
    samples.merge_uncovered(unsampled.uid)
    if is_filled:
        samples.execute(
            "DELETE FROM gap WHERE uid = ? AND end_ms <= ?",
            (unsampled.uid, unsampled.until_ms + SAMPLE_INTERVAL_MS_MAX),
        )
    samples.commit()

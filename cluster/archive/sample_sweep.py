"""The part of a sweep that fetches the samples of large states (node/archive/sample_copy.py).

A *gap* is a range that is listed as missing. Its newest part that still lacks samples is the *unsampled range*, which
is bounded by this node's own samples. That range is filled backwards from its newer end: if the source member has
deltas from that version, they are copied. Otherwise, one of its samples is downloaded and joined to the local chain by
a new delta, a *bridge*.

A gap is removed from the list only once the members' responses are conclusive: see `GapOffers`.
"""

from collections.abc import Callable
from functools import partial
from typing import Any, Final, NamedTuple

from lastgood_server.cluster.archive import messages
from lastgood_server.cluster.archive.sweep import THROTTLE_RATIO, Sweep, SweepInterrupted
from lastgood_server.node.archive import sample_copy
from lastgood_server.node.archive.deltas import StateRef
from lastgood_server.node.archive.gaps import Gap, GapKind
from lastgood_server.node.archive.retention_tiers import MINUTE_MS, TIER_INTERVAL_MS
from lastgood_server.node.archive.run_copy import PARCEL_BYTES, HistoryRejected
from lastgood_server.node.archive.runs import ChangesDatabase
from lastgood_server.node.archive.sample_copy import SampleOffer
from lastgood_server.node.archive.sampling import SamplesDatabase
from lastgood_server.node.pages.digest import LEAF_PAGES, page_digest

GAP_TOLERANCE_MS: Final = MINUTE_MS  # a distance between samples may exceed their tier's interval by this much


class GapOffers(NamedTuple):
    """What the other members offer for one gap."""

    by_member: dict[str, SampleOffer]
    has_complete_source: bool  # a member that has no gap in this range has responded
    is_conclusive: bool  # there is a complete source, or all members have responded


def _leaves_gap(offer: SampleOffer, unsampled: Gap) -> bool:
    """Returns whether the offered sample is older than thinning explains, which means that its member has a gap too."""
    return unsampled.until_ms - offer.newest_sample.until_ms > TIER_INTERVAL_MS[offer.tier] + GAP_TOLERANCE_MS


def _rank_offer(unsampled: Gap, member_offer: tuple[str, SampleOffer]) -> tuple[int, ...]:
    """Ranks offers without a gap highest, preferring a finer tier and then ready deltas. Others rank by version."""
    _, offer = member_offer
    if _leaves_gap(offer, unsampled):
        return 0, offer.newest_sample.lvc
    return 1, -offer.tier, offer.can_supply_rows


def _page_digests(state: StateRef, pages: range) -> list[bytes]:
    return [page_digest(state.page(page)) for page in pages]


class SampleSweep:
    """Fills the gaps in the samples during one sweep. Use it only on the event loop's thread.

    `partial_states` outlives the sweep. It holds a partly downloaded sample by uid, so that the download can resume.
    """

    def __init__(self, sweep: Sweep, partial_states: dict[int, StateRef]) -> None:
        self._sweep = sweep
        self._archivist = sweep.archivist
        self._partial_states = partial_states
        self._last_fetched_state: StateRef | None = None  # the next step usually continues from it
        self.waits_for_sampler = False

    async def run(self) -> None:
        async for gaps in self._sweep.gap_batches(GapKind.SAMPLES):
            settled_gaps = []
            # Include version `high`, because this node did not sample the state that a snapshot transfer installed.
            inclusive_gaps = [gap._replace(high=gap.high + 1) for gap in gaps]
            for gap, offers in zip(gaps, await self._collect_offers(inclusive_gaps), strict=True):
                if offers.by_member:
                    if await self._fill_gap(gap):
                        settled_gaps.append(gap)
                elif offers.is_conclusive:
                    settled_gaps.append(gap)
                    if not offers.has_complete_source:
                        unsampled = await self._run_on_samples(
                            gap, partial(sample_copy.newest_unsampled_range, gap=gap)
                        )
                        if unsampled is not None:
                            await self._finish_range(gap, is_filled=False)
            self._sweep.raise_if_interrupted()
            await self._sweep.run_on_changes(partial(_remove_gaps, gaps=settled_gaps))

    async def _run_on_samples[T](self, gap: Gap, work: Callable[[SamplesDatabase], T]) -> T | None:
        """Runs throttled work on the archive's thread. Returns None if the file of samples is unavailable."""
        task = partial(self._archivist.archive.run_on_samples, gap.uid, work, None)
        outcome: T | None = await self._archivist.thread.run_throttled(task, THROTTLE_RATIO)
        self._sweep.raise_if_interrupted()
        return outcome

    async def _write_samples[T](self, gap: Gap, work: Callable[[SamplesDatabase], T]) -> T | None:
        with self._sweep.peers.storing_copy([gap.uid]):
            return await self._run_on_samples(gap, work)

    async def _request_samples(self, peer: str, gaps: list[Gap], *, with_rows: bool) -> Any:
        query = messages.GetSamples(self._sweep.required_index, gaps, self._archivist.passes.horizon_ms, with_rows)
        return await self._sweep.request(peer, query)

    async def _collect_offers(self, gaps: list[Gap]) -> list[GapOffers]:
        members = self._sweep.members
        responses = {
            peer: rows for peer in members if (rows := await self._request_samples(peer, gaps, with_rows=False))
        }
        offers = []
        for position in range(len(gaps)):
            by_member = {}
            has_complete_source = False
            for peer, rows in responses.items():
                offer, is_complete = rows[position]
                if offer is not None:
                    by_member[peer] = offer
                has_complete_source |= is_complete
            is_conclusive = has_complete_source or len(responses) == len(members)
            offers.append(GapOffers(by_member, has_complete_source, is_conclusive))
        return offers

    async def _fill_gap(self, gap: Gap) -> bool:
        """Fetches the samples that the members have for a gap. Returns whether the gap can be removed from the list."""
        newest = await self._run_on_samples(gap, lambda samples: samples.newest(gap.uid))
        if newest is None or newest.lvc < gap.high:
            # Filling works backwards, so it needs a local sample at or after the end of the gap.
            self._archivist.sampler.request(gap.uid)
            self.waits_for_sampler = True
            return False
        while gap.low < gap.high and (
            unsampled := await self._run_on_samples(gap, partial(sample_copy.newest_unsampled_range, gap=gap))
        ):
            (offers,) = await self._collect_offers([unsampled])
            peer, offer = max(offers.by_member.items(), key=partial(_rank_offer, unsampled), default=("", None))
            if not offers.is_conclusive and (offer is None or _leaves_gap(offer, unsampled)):
                return False
            try:
                if offer is not None and await self._extend_chain(unsampled, peer, offer):
                    self._sweep.has_stored |= peer not in self._sweep.waiting_for
                    continue
            except HistoryRejected as error:
                self._sweep.mark_failed(peer, error)
                continue
            await self._finish_range(unsampled, is_filled=offer is None and offers.has_complete_source)
            gap = gap._replace(high=unsampled.low)
        return True

    async def _finish_range(self, unsampled: Gap, *, is_filled: bool) -> None:
        """Records that no more samples are available for a range. Unless it `is_filled`, its history is lost."""
        await self._write_samples(
            unsampled, partial(sample_copy.finish_unsampled_range, unsampled=unsampled, is_filled=is_filled)
        )
        if not is_filled:
            await self._archivist.thread.do(partial(self._archivist.archive.abandon_gap, unsampled, GapKind.SAMPLES))

    async def _extend_chain(self, unsampled: Gap, peer: str, offer: SampleOffer) -> bool | None:
        """Takes one step to extend the chain of deltas backwards into an unsampled range.

        Returns False or None if this node cannot store the result. If the member fails, it returns True, so that the
        caller tries the remaining members.
        """
        has_spanning_delta = await self._run_on_samples(
            unsampled, partial(sample_copy.has_delta_across, unsampled=unsampled)
        )
        if offer.can_supply_rows and not has_spanning_delta:
            response = await self._request_samples(peer, [unsampled], with_rows=True)
            if response:
                ((full_offer, _),) = response
                if full_offer is not None and full_offer.rows:
                    return await self._write_samples(
                        unsampled, partial(sample_copy.add_rows, unsampled=unsampled, offer=full_offer)
                    )
            self._sweep.mark_failed(peer)
            return True
        if (newer_state := await self._local_sample(unsampled.uid, unsampled.high)) is None:
            return False
        newer_state = newer_state._replace(at_ms=unsampled.until_ms)
        if has_spanning_delta:
            return await self._write_samples(
                unsampled, partial(sample_copy.split_chain_at, unsampled=unsampled, newer=newer_state)
            )
        if (older_state := await self._fetch_state(peer, newer_state, offer)) is None:
            return True
        self._last_fetched_state = older_state
        return await self._write_samples(
            unsampled, partial(sample_copy.add_bridge, newer=newer_state, older=older_state, offer=offer)
        )

    async def _local_sample(self, uid: int, lvc: int) -> StateRef | None:
        """Returns a sample that this node has. Rebuilding it would apply every delta that this sweep has stored."""
        state = self._last_fetched_state
        if state is not None and (state.uid, state.lvc) == (uid, lvc):
            return state
        return await self._archivist.rebuild_sample(uid, lvc)

    async def _fetch_state(self, peer: str, newer_state: StateRef, offer: SampleOffer) -> StateRef | None:
        """Downloads a member's sample, transferring only the pages that differ from the local state.

        Returns None if the member fails. Raises HistoryRejected if the checksum is wrong.
        """
        uid = newer_state.uid
        lvc = offer.newest_sample.lvc
        thread = self._archivist.thread
        if (metadata := await self._sweep.request(peer, messages.GetSample(uid, lvc))) is None:
            return None
        state = self._partial_states.get(uid, newer_state)
        state = state._replace(lvc=lvc, epoch=metadata.epoch, size=metadata.size, at_ms=offer.newest_sample.created_ms)
        pages_per_request = max(1, min(LEAF_PAGES, PARCEL_BYTES // state.heap.page_size))
        for leaf_number in sorted({*metadata.leaves, *state.leaves}):
            for first_page in range(leaf_number * LEAF_PAGES, (leaf_number + 1) * LEAF_PAGES, pages_per_request):
                digests = await thread.do(
                    partial(_page_digests, state, range(first_page, first_page + pages_per_request))
                )
                if (pages := await self._sweep.request(peer, messages.GetPages(uid, lvc, first_page, digests))) is None:
                    self._partial_states.clear()
                    self._partial_states[uid] = state
                    return None
                if (updated_state := await self._archivist.with_pages(state, pages)) is None:
                    raise SweepInterrupted
                state = updated_state
        self._partial_states.clear()
        if await thread.do(state.checksum) != metadata.checksum:
            raise HistoryRejected(f"the sample of version {lvc} does not match its checksum", uid)
        return state


def _remove_gaps(runs: ChangesDatabase, gaps: list[Gap]) -> None:
    runs.gaps.remove(GapKind.SAMPLES, gaps)
    runs.commit()

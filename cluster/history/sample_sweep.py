"""The part of a sweep that fetches the samples of large states (node/archive/sample_copy.py)."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Final, NamedTuple, TypeVar

from lastgood_server.cluster.history import messages
from lastgood_server.cluster.history.sweep import REST, Interrupted, Sweep
from lastgood_server.node.archive import sample_copy
from lastgood_server.node.archive.deltas import StateRef
from lastgood_server.node.archive.gaps import Gap, Kind
from lastgood_server.node.archive.run_copy import PARCEL_BYTES, Rejected
from lastgood_server.node.archive.runs import Runs
from lastgood_server.node.archive.sample_copy import Offer
from lastgood_server.node.archive.sampling import Samples
from lastgood_server.node.archive.shelves import MINUTE_MS, SPANS_MS
from lastgood_server.node.pages.digest import LEAF_PAGES, page_digest

SKIPPED_MS: Final = MINUTE_MS  # a member whose next sample is so much older than its level explains has a gap there

T = TypeVar("T")


class Offers(NamedTuple):
    """The responses for one gap. `has_witness`: a member without a gap there has responded. `is_conclusive`: that is
    so, or all members have responded."""

    by_member: dict[str, Offer]
    has_witness: bool
    is_conclusive: bool


def _skips(offer: Offer, hole: Gap) -> bool:
    return hole.until_ms - offer.place.until_ms > SPANS_MS[offer.level] + SKIPPED_MS


def _rank(hole: Gap, offered: tuple[str, Offer]) -> tuple[int, ...]:
    offer = offered[1]
    return (0, offer.place.lvc) if _skips(offer, hole) else (1, -offer.level, offer.has_rows)


def _digests(state: StateRef, pages: range) -> list[bytes]:
    return [page_digest(state.page(page)) for page in pages]


class SampleSweep:
    """Loop thread only. `partial_states`: by uid, a peer's state as far as an earlier sweep has received it."""

    def __init__(self, sweep: Sweep, partial_states: dict[int, StateRef]) -> None:
        self._sweep, self._archivist, self._partial_states = sweep, sweep.archivist, partial_states
        self.waits_for_sampler = False

    async def run(self) -> None:
        async for gaps in self._sweep.pages(Kind.SAMPLES):
            done = []
            inclusive = [gap._replace(high=gap.high + 1) for gap in gaps]  # the transferred state is not sampled here
            for gap, offers in zip(gaps, await self._offers(inclusive), strict=True):
                if offers.by_member:
                    done += [gap] if await self._fill(gap) else []
                elif offers.is_conclusive:
                    done.append(gap)
                    hole = (
                        None
                        if offers.has_witness
                        else await self._of_samples(gap, partial(sample_copy.hole_in, gap=gap))
                    )
                    if hole is not None:
                        await self._close(gap, is_filled=False)
            self._sweep.check()
            await self._sweep.of_runs(partial(_remove, gaps=done))

    async def _of_samples(self, gap: Gap, work: Callable[[Samples], T]) -> T | None:
        task = partial(self._archivist.archive.of_samples, gap.uid, work, None)
        outcome: T | None = await self._archivist.thread.do_gently(task, REST)
        self._sweep.check()
        return outcome

    async def _store(self, gap: Gap, work: Callable[[Samples], T]) -> T | None:
        with self._sweep.peers.storing_copy([gap.uid]):
            return await self._of_samples(gap, work)

    async def _ask(self, peer: str, gaps: list[Gap], *, with_rows: bool) -> Any:
        query = messages.GetSamples(self._sweep.index, gaps, self._archivist.passes.horizon_ms, with_rows)
        return await self._sweep.ask(peer, query)

    async def _offers(self, gaps: list[Gap]) -> list[Offers]:
        members, offers = self._sweep.members, []
        responses = {peer: rows for peer in members if (rows := await self._ask(peer, gaps, with_rows=False))}
        for number in range(len(gaps)):
            by_member = {peer: rows[number][0] for peer, rows in responses.items() if rows[number][0] is not None}
            has_witness = any(rows[number][1] for rows in responses.values())
            offers.append(Offers(by_member, has_witness, has_witness or len(responses) == len(members)))
        return offers

    async def _fill(self, gap: Gap) -> bool:
        """Fetches what the members have for a gap. Returns whether the gap is settled."""
        newest = await self._of_samples(gap, lambda samples: samples.newest(gap.uid))
        if newest is None or newest.lvc < gap.high:
            self._archivist.sampler.request(gap.uid)
            self.waits_for_sampler = True
            return False
        while gap.low < gap.high and (hole := await self._of_samples(gap, partial(sample_copy.hole_in, gap=gap))):
            (offers,) = await self._offers([hole])
            peer, offer = max(offers.by_member.items(), key=partial(_rank, hole), default=("", None))
            if not offers.is_conclusive and (offer is None or _skips(offer, hole)):
                return False
            try:
                if offer is not None and await self._extend(hole, peer, offer):
                    self._sweep.has_stored |= peer not in self._sweep.waiting_for
                    continue
            except Rejected as error:
                self._sweep.fail(peer, error)
                continue
            await self._close(hole, is_filled=offer is None and offers.has_witness)
            gap = gap._replace(high=hole.low)
        return True

    async def _close(self, hole: Gap, *, is_filled: bool) -> None:
        await self._store(hole, partial(sample_copy.close, hole=hole, is_filled=is_filled))
        if not is_filled:
            await self._archivist.thread.do(partial(self._archivist.archive.give_up, hole, Kind.SAMPLES))

    async def _extend(self, hole: Gap, peer: str, offer: Offer) -> bool | None:
        """Tries to extend the chain after a hole backwards. The result is false if this node cannot store that."""
        is_bridged = await self._of_samples(hole, partial(sample_copy.is_bridged, hole=hole))
        if offer.has_rows and not is_bridged:
            ((sent, _),) = await self._ask(peer, [hole], with_rows=True) or [(None, False)]
            if sent is not None and sent.rows:
                return await self._store(hole, partial(sample_copy.add_rows, hole=hole, offer=sent))
            self._sweep.fail(peer)
            return True
        if (upper := await self._archivist.state_of(hole.uid, hole.high)) is None:
            return False
        upper = upper._replace(at_ms=hole.until_ms)
        if is_bridged:
            return await self._store(hole, partial(sample_copy.open_up, hole=hole, upper=upper))
        if (older := await self._fetch_state(peer, upper, offer)) is None:
            return True
        return await self._store(hole, partial(sample_copy.add_bridge, upper=upper, older=older, offer=offer))

    async def _fetch_state(self, peer: str, upper: StateRef, offer: Offer) -> StateRef | None:
        """Copies the pages in which a peer's sample differs from this node's. Raises Rejected."""
        uid, lvc, thread = upper.uid, offer.place.lvc, self._archivist.thread
        if (facts := await self._sweep.ask(peer, messages.GetSample(uid, lvc))) is None:
            return None
        state = self._partial_states.get(uid, upper)
        state = state._replace(lvc=lvc, epoch=facts.epoch, size=facts.size, at_ms=offer.place.made_ms)
        at_once = max(1, min(LEAF_PAGES, PARCEL_BYTES // state.heap.page_size))
        for leaf in sorted({*facts.leaves, *state.leaves}):
            for first in range(leaf * LEAF_PAGES, (leaf + 1) * LEAF_PAGES, at_once):
                digests = await thread.do(partial(_digests, state, range(first, first + at_once)))
                if (pages := await self._sweep.ask(peer, messages.GetPages(uid, lvc, first, digests))) is None:
                    self._partial_states.clear()
                    self._partial_states[uid] = state
                    return None
                if (changed := await self._archivist.with_pages(state, pages)) is None:
                    raise Interrupted
                state = changed
        self._partial_states.clear()
        if await thread.do(state.checksum) != facts.checksum:
            raise Rejected(f"the sample of version {lvc} does not have its checksum", uid)
        return state


def _remove(runs: Runs, gaps: list[Gap]) -> None:
    runs.gaps.remove(Kind.SAMPLES, gaps)
    runs.commit()

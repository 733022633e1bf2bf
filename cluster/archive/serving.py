"""Responds to other members' requests for history, using only this node's undo log and archive.

messages.py describes each query. node/archive/__init__.py defines the terms of the archive, such as run, tier,
thinning, sample and anchor.
"""

from functools import partial
from typing import Protocol

from lastgood_server.cluster.answer import Answer, ProblemError, Reply
from lastgood_server.cluster.archive import messages
from lastgood_server.cluster.archive.archivist import Archivist
from lastgood_server.cluster.archive.complete import ClusterHistory
from lastgood_server.cluster.consensus.replica import Replica
from lastgood_server.cluster.telemetry.metrics import Metrics
from lastgood_server.node.archive import run_copy, sample_copy
from lastgood_server.node.archive.deltas import StateRef
from lastgood_server.node.archive.gaps import Gap, GapKind
from lastgood_server.node.archive.runs import ChangesDatabase
from lastgood_server.node.archive.sample_copy import SampleOffer
from lastgood_server.node.archive.step import ReverseDelta
from lastgood_server.node.archive.worker import Archive
from lastgood_server.node.machine import StateMachine
from lastgood_server.node.pages.digest import page_digest
from lastgood_server.node.reads.pinned import PinnedVersion


class LocalReads(Protocol):
    """Reads of this node's own history; see cluster/service/reading/reads.py."""

    history: ClusterHistory

    async def pin_local_version(self, space: str, lvc: int) -> PinnedVersion: ...

    async def local_steps_back(self, pinned: PinnedVersion, steps_max: int) -> list[ReverseDelta]: ...


def _make_offers(
    archive: Archive, query: messages.GetSamples, knows_gaps: bool
) -> list[tuple[SampleOffer | None, bool]] | None:
    """Builds the response to `GetSamples` on the archive's thread. Returns None if the archive fails meanwhile."""

    def has_no_gap(runs: ChangesDatabase, gap: Gap) -> bool:
        return runs.gaps.is_complete and not runs.gaps.overlaps(GapKind.SAMPLES, gap)

    failures_before = archive.failures
    offers: list[tuple[SampleOffer | None, bool]] = []
    for gap in query.gaps:
        make_offer = partial(sample_copy.offer_for, gap=gap, since_ms=query.since_ms, with_rows=query.with_rows)
        is_complete = knows_gaps and archive.changes.do(partial(has_no_gap, gap=gap), False)
        offers.append((archive.run_on_samples(gap.uid, make_offer, None), is_complete))
    return offers if archive.samples.opened is not None and archive.failures == failures_before else None


def _read_sample(state: StateRef, query: messages.GetSample | messages.GetPages) -> object:
    """Returns the metadata of a sample, or the requested pages that differ from those of the requester."""
    if isinstance(query, messages.GetSample):
        return messages.SampleMetadata(state.epoch, state.size, state.checksum(), sorted(state.leaves))
    digests = enumerate(query.digests, query.first)
    return {page: bytes(state.page(page)) for page, digest in digests if page_digest(state.page(page)) != digest}


class HistoryServer:
    """Handles the operation `readHistory`. Use it only on the event loop's thread."""

    def __init__(
        self,
        reads: LocalReads,
        *,
        archivist: Archivist | None,
        machine: StateMachine,
        metrics: Metrics,
        replica: Replica,
    ) -> None:
        self._reads = reads
        self._archivist = archivist
        self._machine = machine
        self._metrics = metrics
        self._replica = replica

    async def read_history(self, args: messages.ReadHistory, reply: Reply) -> None:
        if self._archivist is not None:
            await self._archivist.thread.wait_until_readable()
        response = None if self._replica.state_invalid else await self._respond(args.query)
        if response is None:
            raise ProblemError("conflict", "this node cannot read that history now")
        body = messages.encode(response)
        if isinstance(args.query, messages.COPY_QUERIES):
            self._metrics.add("history_sent_bytes", len(body))
        reply(Answer(200, body))

    async def _respond(self, query: messages.Query) -> object:
        """Returns the response to a query, or None if this node cannot provide it now."""
        history = self._reads.history
        archivist = self._archivist if self._archivist is not None and self._archivist.is_enabled else None
        match query:
            case messages.GetCoverage(uid, low, high):
                return await history.own_coverage(uid, low, high) if self._has_applied_version(uid, high) else None
            case messages.GetAuthors(uid, low, high):
                return await history.own_authors(uid, low, high)
            case messages.GetVersions(uid, start, stop, step):
                return await history.versions(uid, range(start, stop, step), is_local=True)
            case messages.GetSteps():
                return await self._read_steps(query)
            case messages.GetRuns():
                if archivist is None:
                    return run_copy.RunBatch([], []), True  # without an archive, the empty response is final
                return await self._read_runs(archivist, query)
            case messages.GetPrograms():
                return [] if archivist is None else await archivist.programs()
            case messages.GetSamples():
                if archivist is None:
                    return [(None, False)] * len(query.gaps)
                return await self._offer_samples(archivist, query)
        # The remaining queries are `GetSample` and `GetPages`.
        if archivist is None or (state := await archivist.rebuild_sample(query.uid, query.lvc)) is None:
            return None
        return await archivist.thread.do(partial(_read_sample, state, query))

    def _has_applied_version(self, uid: int, lvc: int) -> bool:
        """Returns whether this node has applied version `lvc`. It may lag behind the requesting member."""
        key = self._machine.version_reader.lookup_key_of(uid)
        version = None if key is None else self._machine.version_reader.current_version(key)
        if version is None:
            return False
        _, _, current_lvc = version
        return current_lvc >= lvc

    async def _read_steps(self, query: messages.GetSteps) -> list[ReverseDelta] | None:
        if (key := self._machine.version_reader.lookup_key_of(query.uid)) is None:
            return None
        pinned = await self._reads.pin_local_version(key, query.lvc)
        if pinned.uid != query.uid:
            return []
        first_steps = await self._reads.local_steps_back(pinned, 1)
        is_finer = first_steps and first_steps[0].lvc > query.above
        return await self._reads.local_steps_back(pinned, query.steps_max) if is_finer else []

    async def _read_runs(self, archivist: Archivist, query: messages.GetRuns) -> tuple[run_copy.RunBatch, bool] | None:
        has_applied = self._machine.applied_index >= query.index
        await archivist.recorder.ensure_archived({gap.uid: gap.high for gap in query.gaps})
        make_batch = partial(
            run_copy.batch_for_gaps, gaps=query.gaps, since_ms=query.since_ms, unthinned_at_ms=query.unthinned_at_ms
        )
        run_batch: run_copy.RunBatch | None = await archivist.thread.do(
            partial(archivist.archive.changes.do, make_batch, None)
        )
        return None if run_batch is None else (run_batch, has_applied and not archivist.error)

    async def _offer_samples(self, archivist: Archivist, query: messages.GetSamples) -> object:
        if self._machine.applied_index < query.index:
            return None
        return await archivist.thread.do(
            partial(_make_offers, archivist.archive, query, archivist.recorder.knows_all_gaps)
        )

"""Enforces the rule for all readers of history: a missing range is never treated as "no changes".

A *gap* is a range of versions that a node lacks. Ranges are written (low, high), and contain the changes
after `low` up to and including `high`. Gaps are read from other members. If no reachable member has the range, the
reader gets `MissingHistory`. History that was *thinned* to a coarser resolution is not missing, but a member that
retains more detail is preferred.

A *step* is a delta that turns one version into an older one.
"""

from collections.abc import Iterable
from itertools import pairwise, takewhile
from typing import NamedTuple

from lastgood.api.many_states import UNREACHABLE_HISTORY
from lastgood_server.cluster.answer import ProblemError
from lastgood_server.cluster.archive.archivist import Archivist
from lastgood_server.cluster.archive.messages import GetAuthors, GetCoverage, GetSteps, GetVersions
from lastgood_server.cluster.archive.peers import PeerHistory
from lastgood_server.node.archive.run import is_same_state
from lastgood_server.node.archive.step import AuthorSummary, ReverseDelta, add_authors
from lastgood_server.node.archive.worker import Coverage
from lastgood_server.node.log.results import VersionRow
from lastgood_server.node.machine import StateMachine
from lastgood_server.node.reads.pinned import PinnedVersion
from lastgood_server.node.undo.record import MEDIUM_BYTES


class MissingRange(NamedTuple):
    """The changes after `low`, up to `high`, that no reachable member has."""

    low: int
    high: int
    is_final: bool  # the changes are permanently missing, so waiting for unreachable members would not help
    is_beginning: bool  # in addition, nothing older exists, so the history of the space begins at `high`
    has_expired: bool  # it begins there because of the retention limits, not because of a loss
    cause: str = ""  # why a reachable member could not supply them

    @property
    def reason(self) -> str:
        if self.is_final:
            return f"the history before lvc:{self.high} has a gap that no member can fill"
        return self.cause or (
            f"the history before lvc:{self.high} {UNREACHABLE_HISTORY}; retry when all members are available"
        )


class MissingHistory(ProblemError):
    """Refuses a read that would have to skip a missing range."""

    def __init__(self, space: str, missing: MissingRange) -> None:
        super().__init__(
            "outside_window", f"space {space!r}: {missing.reason}", before_lvc=None, after_lvc=missing.high
        )
        self.missing = missing


def is_single_change(step: ReverseDelta) -> bool:
    """Returns whether a step spans at most one change. `lastgood recover` raises the LVC without any change."""
    return step.lvc + 1 == step.newer_lvc or is_same_state(step.lvc, step.newer_lvc)


def _intersect_gaps(gaps: Iterable[tuple[int, int]], other_gaps: list[tuple[int, int]]) -> list[tuple[int, int]]:
    overlaps = (
        (max(low, other_low), min(high, other_high)) for low, high in gaps for other_low, other_high in other_gaps
    )
    return [(low, high) for low, high in overlaps if low < high and not is_same_state(low, high)]


def _count_attributed(authors: dict[int, AuthorSummary]) -> int:
    """Counts the changes whose author is known."""
    return sum(totals.changes for author, totals in authors.items() if author)


class ClusterHistory:
    """Combines this node's history with that of the other members. Use it only on the event loop's thread.

    Stale reads pass `is_local`, which prevents requests to other members.
    """

    def __init__(self, archivist: Archivist | None, machine: StateMachine, peers: PeerHistory) -> None:
        self._archivist = archivist
        self._machine = machine
        self._peers = peers

    async def own_coverage(self, uid: int, low: int, high: int) -> Coverage:
        """Returns the parts of a range that are in neither the undo log nor the archive of this node."""
        high = min(high, self._machine.version_reader.oldest_lvc_in_undo_window(uid, high))
        if low >= high or is_same_state(low, high):
            return Coverage([], is_final=True, oldest_lvc=low)
        if self._archivist is None or not self._archivist.is_enabled:
            return Coverage([(low, high)], is_final=True)
        coverage = await self._archivist.coverage(uid, low, high)
        return coverage._replace(copy_age_s=self._peers.copy_age_s(uid))

    def read_start_time(self) -> float:
        """Returns the current time, to be passed as `began_s` to `find_missing_range` and `require_complete_range`."""
        return self._peers.now()

    def has_copied_since(self, uid: int, began_s: float) -> bool:
        """Returns whether this node may have stored copied history of the space since the read began."""
        return self._peers.copy_age_s(uid) <= self._peers.now() - began_s

    async def find_missing_range(
        self, uid: int, low: int, high: int, began_s: float, *, is_local: bool = False
    ) -> MissingRange | None:
        """Returns the newest part of a range that was unavailable to the read that began at `began_s`.

        If nothing is missing, the reader concludes that whatever it did not find was thinned. That conclusion is wrong
        if a member that has the range failed during the read, or has since copied it from a member that the reader
        could not reach. Members report the age of their last copy instead of its time, so their clocks need not agree.

        Raises ProblemError if an overloaded member may have the range.
        """
        gaps, is_final, oldest_lvc, is_lost, copy_age_s = await self.own_coverage(uid, low, high)
        has_archive = self._archivist is not None and self._archivist.is_enabled
        failed_peers = set() if is_local else self._peers.failed_since(began_s)
        if (failed_peers or is_local) and copy_age_s <= self._peers.now() - began_s:
            # This node may have lacked any part of the range when the reader looked for it.
            gaps = [(low, high)]
            is_final = False

        peer_may_fill_gap = False
        peers = [] if is_local else self._peers.members
        for peer in peers:
            if gaps and (coverage := await self._peers.query(peer, GetCoverage(uid, low, high))) is not None:
                common_gaps = _intersect_gaps(gaps, coverage.missing_ranges)
                has_copied = coverage.copy_age_s <= self._peers.now() - began_s
                reader_may_have_missed_it = failed_peers and (peer in failed_peers or has_copied)
                if reader_may_have_missed_it and common_gaps != gaps:
                    is_final = False
                    continue
                gaps = common_gaps
                oldest_lvc = min(oldest_lvc, coverage.oldest_lvc)
                peer_may_fill_gap |= not coverage.is_final
        if peer_may_fill_gap and not has_archive and self._peers.failed_since(began_s):
            is_final = False  # a node without an archive relies on the others to know whether a gap can be filled
        if not gaps:
            return None
        if not is_local and not (is_final and has_archive):
            self._peers.require_no_overload(began_s)
        gap_low, gap_high = gaps[0]
        is_beginning = is_final and gap_high <= oldest_lvc
        return MissingRange(gap_low, gap_high, is_final, is_beginning, has_expired=is_beginning and not is_lost)

    async def require_complete_range(
        self, pinned: PinnedVersion, low: int, high: int, began_s: float, *, is_local: bool = False
    ) -> None:
        """Raises MissingHistory unless a reader may step from the version `high` directly to `low`."""
        if (missing := await self.find_missing_range(pinned.uid, low, high, began_s, is_local=is_local)) is not None:
            raise MissingHistory(pinned.space, missing)

    async def truncate_at_gap(self, uid: int, steps: list[ReverseDelta]) -> list[ReverseDelta]:
        """Truncates this node's steps, which are ordered newest first, so that none of them crosses a gap."""
        if not steps or is_single_change(steps[0]):
            steps = [*takewhile(is_single_change, steps)]
            # If this node missed exactly one change, the step between the surrounding samples looks like that
            # change. Such a step has no author, so the check for gaps is skipped only if all steps have one.
            if all(step.author for step in steps):
                return steps
        gaps = (await self.own_coverage(uid, steps[-1].lvc, steps[0].newer_lvc)).missing_ranges
        if not gaps:
            return list(steps)
        _, newest_gap_high = gaps[0]
        return [step for step in steps if step.lvc >= newest_gap_high]

    async def finest_steps(
        self, pinned: PinnedVersion, steps: list[ReverseDelta], steps_max: int
    ) -> list[ReverseDelta]:
        """Returns another member's steps if they are finer than this node's own `steps`. Raises ProblemError."""
        began_s = self.read_start_time()
        for peer in self._peers.members:
            if not pinned.lvc or (steps and is_single_change(steps[0])):
                break
            if not steps:
                above_lvc = -1  # any step is an improvement
            elif pinned.size <= MEDIUM_BYTES:  # small enough for the archive to store each change
                above_lvc = steps[0].lvc
            else:
                # Each node samples different versions of a large state, so only a single change is an improvement.
                above_lvc = pinned.lvc - 2
            steps = await self._peers.query(peer, GetSteps(pinned.uid, pinned.lvc, above_lvc, steps_max)) or steps
        if pinned.lvc and not (steps and is_single_change(steps[0])):
            self._peers.require_no_overload(began_s)
        return steps

    async def own_authors(self, uid: int, low: int, high: int) -> dict[int, AuthorSummary]:
        """Counts the changes of a range in this node's archive, by author."""
        return {} if self._archivist is None else (await self._archivist.authors([(uid, low, high)]))[0]

    async def authors(self, uid: int, low: int, high: int) -> dict[int, AuthorSummary]:
        """Counts the archived changes of a range by author, omitting those that no reachable member has."""
        authors = await self.own_authors(uid, low, high)
        if _count_attributed(authors) == high - low or not self._peers.members:
            return authors
        boundaries = {lvc for gap in (await self.own_coverage(uid, low, high)).missing_ranges for lvc in gap}
        # Each member may have different parts of this node's gaps. The range is therefore split at the boundaries
        # of all gaps, and each piece is taken from the member that knows the most about it.
        if boundaries:
            for peer in self._peers.members:
                if (coverage := await self._peers.query(peer, GetCoverage(uid, low, high))) is not None:
                    boundaries.update(*coverage.missing_ranges)
        authors = {}
        for start, stop in pairwise(sorted({low, high, *boundaries})):
            best_authors = await self.own_authors(uid, start, stop)
            for peer in self._peers.members:
                if _count_attributed(best_authors) < stop - start:
                    peer_authors = await self._peers.query(peer, GetAuthors(uid, start, stop)) or {}
                    best_authors = max(best_authors, peer_authors, key=_count_attributed)
            add_authors(authors, best_authors.items())
        return authors

    async def versions(self, uid: int, lvcs: range, *, is_local: bool = False) -> list[VersionRow]:
        """Lists the archived versions `lvcs`, which must descend, and stops at the first one that no member has."""
        rows: list[VersionRow] = []
        while remaining_lvcs := lvcs[len(rows) :]:
            batch = [] if self._archivist is None else await self._archivist.versions(uid, remaining_lvcs)
            peers = [] if is_local else self._peers.members
            for peer in peers:
                if batch:
                    break
                query = GetVersions(uid, remaining_lvcs.start, remaining_lvcs.stop, remaining_lvcs.step)
                batch = await self._peers.query(peer, query)
            if not batch:
                break
            rows += batch
        return rows

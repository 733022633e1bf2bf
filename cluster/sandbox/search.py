"""Walks back through the versions of a space to the last good value of each bad member.

Jobs and steps are described in tasks.py, and groups in judges.py. A *waypoint* is a version that is still needed when
the search continues. The *trail* is a shortened list of steps that leads through only the waypoints.
"""

from collections.abc import Collection
from time import perf_counter

from lastgood_server.cluster.sandbox.judges import OlderVersionJudge, RollbackCriteria
from lastgood_server.cluster.sandbox.tasks import SpaceSearchJob
from lastgood_server.cluster.sandbox.where import Binding
from lastgood_server.node.archive.step import SearchStep


class LastGoodSearch:
    """Examines the steps of a job until each bad group of members has a good version, or the time is up.

    Every version is judged, because a value can be good between two bad versions. The constructor runs the search, and
    the attributes hold its results.
    """

    def __init__(
        self, job: SpaceSearchJob, criteria: RollbackCriteria, bad_bindings: list[Binding], deadline_s: float
    ) -> None:
        self.good_contents: dict[Binding, bytes] = {}  # the newest good content of each group
        self.source_steps: list[int] = []  # indexes of the steps that lead to these contents
        self.good_groups_by_lvc: dict[int, list[int]] = {}  # as positions in the list of bad groups
        self.paused_at: int | None = None  # the step at which an unfinished search has to continue
        # The contents before and after each earlier partial rollback that spans one of the good versions.
        self.spanning_rollbacks: list[tuple[bytes, bytes]] = []
        self.waypoints: dict[int, bytes] = {}  # by step: the contents that a continuation of this search needs
        self._run(job, criteria, bad_bindings, deadline_s)

    def _run(
        self, job: SpaceSearchJob, criteria: RollbackCriteria, bad_bindings: list[Binding], deadline_s: float
    ) -> None:
        judge = OlderVersionJudge(criteria, job.content, bad_bindings)
        pending_groups = criteria.group_verdicts(dict.fromkeys(bad_bindings, True))
        groups = list(pending_groups)
        positions = {group: position for position, group in enumerate(groups)}
        rollbacks_ahead = sorted(job.partial_rollbacks)  # the resulting and the target version of each partial rollback
        rollbacks_passed: list[tuple[int, bytes, bytes]] = []  # the target version, and the contents before and after
        groups_by_undo: dict[int, set[Binding]] = {}  # by the LVC of an undo: the groups that it covers
        discarded_groups: set[Binding] = set()  # an undo has discarded their values in the version at hand
        unverified_groups: set[Binding] = set()  # these must be bad in their next version that is not discarded
        last_index = -1
        last_content = job.content
        for index, (step, content) in enumerate(zip(job.steps, job.older_contents(), strict=True)):
            if index > job.examined_count and perf_counter() > deadline_s:
                self.paused_at = index
                break
            while rollbacks_ahead and rollbacks_ahead[-1][0] > step.lvc:
                _, target_lvc = rollbacks_ahead.pop()
                rollbacks_passed.append((target_lvc, content, last_content))
                self.waypoints |= {last_index: last_content, index: content}
            undo_lvcs = job.undos_of(step.lvc)
            for undo_lvc in undo_lvcs:
                if undo_lvc not in groups_by_undo:
                    groups_by_undo[undo_lvc] = _undone_groups(
                        job, judge, pending_groups, undo_lvc, content, last_content
                    )
                    self.waypoints |= {last_index: last_content, index: content}
            previously_discarded = discarded_groups
            discarded_groups = set[Binding]().union(*(groups_by_undo[undo_lvc] for undo_lvc in undo_lvcs))
            if previously_discarded - discarded_groups:
                judge.forget_versions()
            last_index = index
            last_content = content

            is_required_bad = step.lvc in job.required_bad_lvcs
            if is_required_bad:
                unverified_groups = set(pending_groups)
            if is_required_bad or unverified_groups - discarded_groups:
                self.waypoints[index] = content
                due_groups = unverified_groups - discarded_groups
                unverified_groups -= due_groups
                for group in due_groups.difference(judge.bad_groups(content, due_groups)):
                    del pending_groups[group]
                if not pending_groups:
                    break
            if is_required_bad:
                continue
            if index < job.examined_count:  # judging these again could use up the time of every task
                good_groups = [
                    groups[position]
                    for position in job.good_groups_by_lvc.get(step.lvc, ())
                    if groups[position] in pending_groups
                ]
            else:
                candidates = pending_groups
                if discarded_groups:
                    candidates = {group: True for group in pending_groups if group not in discarded_groups}
                good_groups = judge.good_groups(content, candidates) if candidates and job.may_be_good(step.lvc) else []
            if not good_groups:
                continue
            self.good_groups_by_lvc[step.lvc] = [positions[group] for group in good_groups]
            self.good_contents |= dict.fromkeys(good_groups, content)
            self.source_steps.append(index)
            self.waypoints[index] = content
            self.spanning_rollbacks += [(before, after) for lvc, before, after in rollbacks_passed if lvc < step.lvc]
            rollbacks_passed = [(lvc, before, after) for lvc, before, after in rollbacks_passed if lvc >= step.lvc]
            for group in good_groups:
                del pending_groups[group]
            if not pending_groups:
                break
        if pending_groups and job.may_continue:
            self.paused_at = last_index + 1
        self.waypoints[last_index] = last_content
        self.waypoints.pop(-1, None)  # -1 stands for the current content, which needs no step


def _undone_groups(
    job: SpaceSearchJob,
    judge: OlderVersionJudge,
    groups: Collection[Binding],
    undo_lvc: int,
    before_undo: bytes,
    after_undo: bytes,
) -> set[Binding]:
    """Returns the groups that an undo changed, and those that a save had already returned to their earlier value."""
    changed_by_undo = judge.differing_groups(before_undo, after_undo, groups)
    if (undo_lvc - 1, undo_lvc) in job.undone_rollbacks:  # there was no save between the rollback and its undo
        return changed_by_undo
    around_rollback = job.contents_around_rollback(undo_lvc)
    if not around_rollback:  # the history is incomplete, so any value may come from the rollback
        return set(groups)
    before_rollback, after_rollback = around_rollback
    return changed_by_undo | judge.reverted_groups(before_rollback, after_rollback, after_undo, groups)


def condense_steps(job: SpaceSearchJob, waypoints: dict[int, bytes]) -> list[SearchStep]:
    """Returns one step for each waypoint, which replaces all steps of the job since the previous waypoint."""
    trail = []
    newer = job.content
    for index, content in sorted(waypoints.items()):
        step = job.steps[index]
        pages = differing_pages(newer, content, job.page_size)
        trail.append(SearchStep(step.newer_lvc, step.newer_ms, None, step.lvc, len(content), pages, step.author))
        newer = content
    return trail


def differing_pages(base: bytes, content: bytes, page_size: int) -> list[tuple[int, bytes]]:
    """Returns the number and the bytes of each page of `content` that differs from `base`."""
    return [
        (offset // page_size, page)
        for offset in range(0, len(content), page_size)
        if (page := content[offset : offset + page_size]) != base[offset : offset + page_size]
    ]

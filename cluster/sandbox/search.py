"""Walks back through the versions of a space to the last good value of each bad member."""

from __future__ import annotations

from time import perf_counter

from lastgood_server.cluster.sandbox.judges import OlderStates, Question
from lastgood_server.cluster.sandbox.tasks import Job
from lastgood_server.cluster.sandbox.where import Binding
from lastgood_server.node.archive.step import SearchStep


class Search:
    """Examines the steps of a job until each bad group of members has a good version, or the time is up.

    Every version is judged, because a value can be good between two bad versions. For `used`, `good` and `paused_at`,
    see `Made`.
    """

    def __init__(self, job: Job, question: Question, bad: list[Binding], until_s: float) -> None:
        self.good_contents: dict[Binding, bytes] = {}  # the newest one of each group
        self.used: list[int] = []
        self.good: dict[int, list[int]] = {}
        self.paused_at: int | None = None
        # The contents before and after each earlier rollback of a part that spans one of the good versions.
        self.spanning_rollbacks: list[tuple[bytes, bytes]] = []
        self.waypoints: dict[int, bytes] = {}  # by step: the contents that a continuation of this search needs
        self._run(job, question, bad, until_s)

    def _run(self, job: Job, question: Question, bad: list[Binding], until_s: float) -> None:
        older_states = OlderStates(question, job.content, bad)
        wanted = question.groups(dict.fromkeys(bad, True))
        groups = list(wanted)
        positions = {group: position for position, group in enumerate(groups)}
        rollbacks_ahead = sorted(job.parts)
        rollbacks_passed: list[tuple[int, bytes, bytes]] = []  # the target version, and the contents before and after
        last_number = -1
        last_content = job.content
        for number, (step, content) in enumerate(zip(job.steps, job.older(), strict=True)):
            if number > job.known and perf_counter() > until_s:
                self.paused_at = number
                break
            while rollbacks_ahead and rollbacks_ahead[-1][0] > step.lvc:
                _, target_lvc = rollbacks_ahead.pop()
                rollbacks_passed.append((target_lvc, content, last_content))
                self.waypoints |= {last_number: last_content, number: content}
            last_number = number
            last_content = content

            if number < job.known:  # judging these again could use up the time of every task
                good = [groups[position] for position in job.good.get(step.lvc, ()) if groups[position] in wanted]
            else:
                good = older_states.good(content, wanted) if job.counts(step.lvc) else []
            if not good:
                continue
            self.good[step.lvc] = [positions[group] for group in good]
            self.good_contents |= dict.fromkeys(good, content)
            self.used.append(number)
            self.waypoints[number] = content
            self.spanning_rollbacks += [(before, after) for lvc, before, after in rollbacks_passed if lvc < step.lvc]
            rollbacks_passed = [(lvc, before, after) for lvc, before, after in rollbacks_passed if lvc >= step.lvc]
            for group in good:
                del wanted[group]
            if not wanted:
                break
        if wanted and job.may_continue:
            self.paused_at = last_number + 1
        self.waypoints[last_number] = last_content
        self.waypoints.pop(-1, None)  # the present content


def trail_to(job: Job, waypoints: dict[int, bytes]) -> list[SearchStep]:
    """Returns one step for each waypoint, which replaces all steps of the job since the previous waypoint."""
    trail = []
    newer = job.content
    for number, content in sorted(waypoints.items()):
        step = job.steps[number]
        pages = differing_pages(newer, content, job.page_size)
        trail.append(SearchStep(step.newer_lvc, step.newer_ms, None, step.lvc, len(content), pages, step.author))
        newer = content
    return trail


def differing_pages(base: bytes, content: bytes, page_size: int) -> list[tuple[int, bytes]]:
    """Returns the number and the bytes of each page of `content` that differs from `base`."""
    return [
        (start // page_size, page)
        for start in range(0, len(content), page_size)
        if (page := content[start : start + page_size]) != base[start : start + page_size]
    ]

"""Recognizes deploys, and determines the periods around them whose changes are thinned last.

A *deploy* is the first change by a new version of a program that has made changes before. The table `program` of the
changes file stores when each program name was first seen (format.md, "archive"), and the periods are derived from it.
Members exchange these rows, because thinning may have removed the history that they came from.
"""

import re
from bisect import bisect_left
from collections.abc import Iterable
from operator import attrgetter
from typing import Final, NamedTuple

from lastgood_server.node.archive.database import Database
from lastgood_server.node.archive.retention_tiers import FULL_BEFORE_IMAGES_TIER, MINUTE_MS
from lastgood_server.node.archive.run import Run

TABLE: Final = """
CREATE TABLE IF NOT EXISTS program(name TEXT PRIMARY KEY, first_ms INTEGER NOT NULL, last_ms INTEGER NOT NULL,
    thinned_until_ms INTEGER NOT NULL) WITHOUT ROWID
"""
BEFORE_DEPLOY_MS: Final = 10 * MINUTE_MS
AFTER_DEPLOY_MS: Final = 30 * MINUTE_MS
HOUR_MS: Final = 60 * MINUTE_MS
DEPLOY_SHARE_DIVISOR: Final = 4  # the protected changes occupy at most 1/4 of the capacity
PROGRAMS_MAX: Final = 1_000  # beyond this, the names that have been inactive for the longest time are forgotten
# The command line, the console and browsers, whose updates are not deploys of a service.
_IGNORED_PROGRAM: Final = re.compile(r"$|lastgood($|[ /])|web console$|Mozilla/")
# A version begins at the first word with a digit, or else it is the last word. The first word is never a version.
_VERSION: Final = re.compile(r"[ /]([^ /]*\d.*|[^ /]*)$")


class Program(NamedTuple):
    """A program name, including its version, and the times of its first and last changes."""

    name: str
    first_ms: int
    last_ms: int
    thinned_until_ms: int = 0  # changes around `first_ms` may have been thinned up to this time

    @property
    def thinned_ms(self) -> int:
        """How much of the period around its first change has been thinned."""
        return max(0, self.thinned_until_ms - (self.first_ms - BEFORE_DEPLOY_MS))


class DeployPeriod(NamedTuple):
    """The period around one or more deploys, which are in chronological order."""

    since_ms: int
    until_ms: int
    deploys: tuple[Program, ...]

    @property
    def retained_since_ms(self) -> int:
        """The time since which no change of the period has been thinned."""
        return max(self.since_ms, *(deploy.thinned_until_ms + 1 for deploy in self.deploys))


def deploy_periods(programs: Iterable[Program]) -> list[DeployPeriod]:
    """Returns the periods around the deploys in chronological order. Overlapping periods are merged."""
    periods: list[DeployPeriod] = []
    known_programs: set[str] = set()
    for program in sorted(programs, key=attrgetter("first_ms", "name")):
        unversioned_name = _VERSION.sub("", program.name)
        if unversioned_name in known_programs:
            since_ms = program.first_ms - BEFORE_DEPLOY_MS
            earlier_deploys: tuple[Program, ...] = ()
            if periods and since_ms <= periods[-1].until_ms:
                since_ms, _, earlier_deploys = periods.pop()
            periods.append(DeployPeriod(since_ms, program.first_ms + AFTER_DEPLOY_MS, (*earlier_deploys, program)))
        known_programs.add(unversioned_name)
    return periods


class DeployList:
    """Maintains the table `program` in the changes file. Runs on the archive's thread; others may read the attributes.

    Runs identify their authors by number, and only the event loop can look up the programs. New authors therefore wait
    in `unnamed_authors` until it passes them to `add`.
    """

    def __init__(self, file: Database) -> None:
        self._file = file
        file.execute(TABLE)
        programs = map(Program._make, file.execute("SELECT * FROM program"))
        # SQLite does not detect a corrupt row.
        self.programs = {row.name: row for row in programs if [*map(type, row)] == [str, int, int, int]}
        self.periods = deploy_periods(self.programs.values())
        # author -> the times of the first and last change. The counts of the last day cover a crash, and an upgrade.
        query = "SELECT author, min(first_ms + 0), max(last_ms + 0) FROM activity GROUP BY author"
        self.unnamed_authors: dict[int, tuple[int, int]] = {
            author: (first_ms, last_ms) for author, first_ms, last_ms in file.execute(query)
        }

    def note_authors(self, runs: Iterable[Run]) -> None:
        """Collects the authors of runs that are new to the file."""
        for run in runs:
            for author, summary in run.authors.items():
                first_ms, last_ms = self.unnamed_authors.get(author, (summary.first_ms, summary.last_ms))
                self.unnamed_authors[author] = min(first_ms, summary.first_ms), max(last_ms, summary.last_ms)

    def take_authors(self, until_ms: int) -> dict[int, tuple[int, int]]:
        """Removes and returns the unnamed authors, except those that a replay of the journal has yet to reach."""
        authors = [author for author, (first_ms, _) in self.unnamed_authors.items() if first_ms <= until_ms]
        return {author: self.unnamed_authors.pop(author) for author in authors}

    def add(self, programs: Iterable[Program], thinned_until_ms: int) -> None:
        """Merges observations of programs into the table, and commits if it has learned of an earlier first change.

        The file may already lack changes up to `thinned_until_ms`.
        """
        updated: dict[str, Program] = {}
        has_new_start = False
        for program in programs:
            if _IGNORED_PROGRAM.match(program.name):
                continue
            known = updated.get(program.name) or self.programs.get(program.name)
            last_ms = max(program.last_ms, known.last_ms if known else 0)
            if known is None or program.first_ms < known.first_ms:
                has_new_start = True
                lost_until_ms = min(thinned_until_ms, program.first_ms + AFTER_DEPLOY_MS)
                known = program._replace(thinned_until_ms=max(program.thinned_until_ms, lost_until_ms))
            updated[program.name] = known._replace(last_ms=last_ms)
        self._store(updated.values())
        if has_new_start:
            self._file.commit()

    def _store(self, updated: Iterable[Program]) -> None:
        changed = {program.name: program for program in updated if program != self.programs.get(program.name)}
        if not changed:
            return
        self._file.execute_with_rows("INSERT OR REPLACE INTO program VALUES {}", changed.values())
        most_recent_first = sorted((self.programs | changed).values(), key=attrgetter("last_ms"), reverse=True)
        for program in most_recent_first[PROGRAMS_MAX:]:
            self._file.execute("DELETE FROM program WHERE name = ?", (program.name,))
        # Both are replaced instead of modified, because the event loop may be iterating over them.
        self.programs = {program.name: program for program in most_recent_first[:PROGRAMS_MAX]}
        self.periods = deploy_periods(self.programs.values())

    def _first_period_until(self, at_ms: int) -> DeployPeriod | None:
        """Returns the first period that ends at that time or later."""
        position = bisect_left(self.periods, at_ms, key=attrgetter("until_ms"))
        return self.periods[position] if position < len(self.periods) else None

    def needs(self, run: Run) -> bool:
        """Returns whether a run of individual changes is needed to read every change of some period."""
        first_ms = run.first_ms
        if run.tier == FULL_BEFORE_IMAGES_TIER:
            # A large state is rebuilt by undoing changes from a later sample, and only hourly ones may be left.
            first_ms = (first_ms - MINUTE_MS) // HOUR_MS * HOUR_MS
        period = self._first_period_until(first_ms)
        return period is not None and period.since_ms <= run.last_ms

    def note_thinned(self, spans_ms: Iterable[tuple[int, int]]) -> None:
        """Records that the changes in these spans of time are thinned, so that they are not reported as retained."""
        updated: dict[str, Program] = {}
        for first_ms, last_ms in spans_ms:
            period = self._first_period_until(first_ms)
            if period is not None and period.retained_since_ms <= last_ms:
                deploy = updated.get(period.deploys[0].name, period.deploys[0])
                thinned_until_ms = max(deploy.thinned_until_ms, min(last_ms, period.until_ms))
                updated[deploy.name] = deploy._replace(thinned_until_ms=thinned_until_ms)
        self._store(updated.values())

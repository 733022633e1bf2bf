"""The list of tests that fail by chance, for as long as the cause is not found. No test is ever run a second time.

A listed test may fail in the one way that was seen, and the run stays green. Each run names the listed tests, and says
which of them failed. A check that a cluster recovers can't be listed, so a run does not begin with an entry for a file
that injects faults. Nor is a time-out ever excused: to a test, a cluster that does not recover is a wait without end.
"""

from __future__ import annotations

import re
from collections.abc import Generator, Sequence
from pathlib import Path
from typing import Final, NamedTuple

import pytest


class Entry(NamedTuple):
    """`test`: its id, as pytest prints it. `message`: a part of the message of the assertion that fails. `seen`: when,
    how often, and what is known of the cause."""

    test: str
    message: str
    seen: str


LISTED: Final[tuple[Entry, ...]] = ()

LISTED_MAX: Final = 5
CORE: Final = (
    "tests/root/",
    "tests/sim/",
    "tests/compat/",
    "tests/unit/cluster/",
    "tests/unit/node/",
    "tests/unit/wal/",
)
FAULT: Final = re.compile(
    r"kill|pause|restart|\.stop\(|crash|power|partition|isolate|chaos|recover|repair|damage|halt|diverge|overload|"
    r"storage_?full|signal",
    re.IGNORECASE,
)


def why_not(entry: Entry, root: Path) -> str | None:
    """Returns why that test can't be listed, None if it can."""
    file, _, test = entry.test.partition("::")
    source = (root / file).read_text() if (root / file).is_file() else ""
    if f"def {test.partition('[')[0]}(" not in source:
        return "there is no such test"
    if not entry.message or not entry.seen:
        return "the entry must say what was seen"
    if file.startswith(CORE):
        return "tests of its folder check that nodes recover"
    fault = FAULT.search(source)
    return fault and f"its file has the word {fault[0]!r}, so it may check that a cluster recovers"


class ByChance:
    """The plugin. Raises UsageError for a list that is too long, or has a test that can't be listed."""

    def __init__(self, listed: Sequence[Entry], root: Path) -> None:
        if len(listed) > LISTED_MAX:
            raise pytest.UsageError(f"{len(listed)} tests are listed as failing by chance, at most {LISTED_MAX} may be")
        for entry in listed:
            if reason := why_not(entry, root):
                raise pytest.UsageError(f"{entry.test} can't be listed as failing by chance: {reason}")
        self._listed = {entry.test: entry for entry in listed}

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(
        self, item: pytest.Item, call: pytest.CallInfo[None]
    ) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        report = yield
        entry, error = self._listed.get(item.nodeid), call.excinfo and call.excinfo.value
        if entry and call.when == "call" and isinstance(error, AssertionError) and entry.message in str(error):
            report.outcome, report.wasxfail = "skipped", f"fails by chance: {entry.message}"
        return report

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        failed = {report.nodeid for report in terminalreporter.stats.get("xfailed", ())}
        for test, entry in self._listed.items():
            now = ", and FAILED in this run" if test in failed else ""
            terminalreporter.line(f"listed as failing by chance{now}: {test}: {entry.seen}")

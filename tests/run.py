"""Runs tests in several processes, and shows what runs and what fails. Each test runs once.

    python -m tests.run [options of pytest]        what `make test` runs: what tells soon whether all is well
    python -m tests.run rest [options of pytest]   all others, for `.ci/run`

`make test` runs the tests that PROMISES names, unless they are marked `full`.

All tests are read once, by the process that is then forked. Its copies take file after file, in the order of
tests/conftest.py: the long ones first.

Only some of the processes take files with real nodes, because each cluster makes the nodes of the others slower. The
remaining one runs the other files meanwhile, so that no processor is idle while tests wait for their nodes.
"""

from __future__ import annotations

import gc
import os
import signal
import sys
import time
import traceback
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, groupby
from multiprocessing.connection import Connection, Pipe, wait
from pathlib import Path
from typing import Any, Final

import pytest

# Tests that show each promise of docs/testing.md in little time. Each text is the beginning of a test's name.
PROMISES: Final = {
    "nothing acknowledged is lost": (
        "system/test_partitions.py",
        "system/test_chaos.py::test_holds",
        "sim/test_older_copy.py::test_a_lost_write_",
        "unit/wal/",
        "unit/cluster/consensus/",
    ),
    "nodes have equal states, or say so": (
        "system/test_diverged.py",
        "unit/node/",
        "unit/cluster/service/test_known_failures.py",
    ),
    "damaged data is never returned": ("system/test_damage.py", "system/test_repair.py"),
    "an interrupted transfer continues": ("system/test_install.py::test_one_install_cut_at_10_50_and_90_percent[64]",),
    "overload and full disks are survived": (
        "system/test_overload.py",
        "system/test_full_disk.py::test_writes_are_refused_and_a_delete_makes_room",
        "system/test_full_disk.py::test_each_combination_of_full_disks_under_load[leader]",
    ),
    "old and new code never write to the same space": (
        "system/test_releases.py::test_a_host_saves_nothing_while_another_version_serves_its_room",
        "system/test_releases.py::test_one_way_back_ends_a_release_and_keeps_what_the_old_version_writes",
        "system/test_releases.py::test_users_meet_the_version_that_serves_their_space",
        "system/test_releases.py::test_a_release_is_taken_back_long_after_it_ended_well",
    ),
    "a repair keeps all else, and happens at most once": ("system/test_repair_rules.py::test_a_run_that_",),
    "members can be replaced while it runs": (
        "system/test_members.py::test_three_five_three_under_load",
        "system/test_members.py::test_one_becomes_two_and_one_again",
    ),
    "strangers stay out": (
        "system/test_security.py::test_every_operation_of_every_node_by_every_role",
        "system/test_security.py::test_nobody_speaks_as_a_node_without_its_certificate",
        "system/test_security.py::test_secrets_are_nowhere",
    ),
    "no input crashes a node": ("fuzz/",),
    "each change is kept, and an old moment is right or refused": (
        "sim/test_cluster_slice.py",
        "unit/cluster/storage/test_each_change.py",
    ),
    "a hot update never spoils the state": ("unit/sdk/hotswap/",),
    "a step reaches all clusters of a fleet, or none": (
        "sim/test_cluster_fleet.py::test_a_step_reaches_both_clusters_or_none[0]",
    ),
    "the tests find bugs": (
        "sim/test_apply_bugs.py",
        "sim/test_cluster_plants.py::test_a_planted_bug_is_found[no-barrier]",
        "sim/test_cluster_plants.py::test_a_planted_bug_is_found[stands-by-name]",
    ),
    "what was released goes on working": (
        "compat/test_released.py::test_stored_data_opens_whole[d816ac3]",
        "compat/test_released.py::test_stored_data_opens_whole[bd6bc719]",
        "compat/test_released.py::test_names_",
    ),
    "the features work together": (
        "system/test_arena.py",
        "system/test_arena_readers.py",
        "system/test_backup_packs.py::test_rooms_share_objects_and_come_back",
        "system/test_docs_examples.py::test_examples_run_in_reading_order[README.md]",
        "system/test_keys.py",
        "system/test_sdk.py::test_the_main_job",
        "system/test_state.py::test_a_",
        "system/test_state.py::test_over_http",
        "system/test_streams.py::test_full_then_incremental",
        "system/test_updates.py::test_the_leader_dies_before_the_deadline",
    ),
}
REAL: Final = ("tests/system", "tests/install", "tests/root")  # folders of tests with real nodes
PROCESSES: Final = 4  # tests of real nodes wait for a good part of their time: these keep two processors busy
CLUSTERS: Final = 3  # of these processes take files with real nodes
# For the nodes of each process: two that draw from the same might take the port of a node that is not up yet, or that a
# test has killed. Commands that tests start draw from others (tools/local.py).
PORTS: Final = [range(start, start + 1_000) for start in range(8_000, 12_000, 1_000)]
NUMBER: Final = 4  # bytes of a file's place in the row
NEWS_S: Final = 10.0  # between two lines where nobody watches; on a terminal one line changes all the time


class Choice:
    """Leaves what `make test` runs, or the `rest`."""

    def __init__(self, *, rest: bool) -> None:
        self._rest = rest
        self._named = tuple(f"tests/{name}" for names in PROMISES.values() for name in names)

    def pytest_ignore_collect(self, collection_path: Path, config: pytest.Config) -> bool | None:
        """To read the files that PROMISES does not name takes longer than many a test."""
        if self._rest or config.args_source is config.ArgsSource.ARGS or collection_path.suffix != ".py":
            return None
        file = collection_path.relative_to(config.rootpath).as_posix()
        return None if any(file.startswith(name.partition("::")[0]) for name in self._named) else True

    @pytest.hookimpl(tryfirst=True)
    def pytest_collection_modifyitems(self, config: pytest.Config, items: list[pytest.Item]) -> None:
        if config.args_source is config.ArgsSource.ARGS:
            return  # somebody has named what he wants
        config.hook.pytest_deselected(items=[item for item in items if self._is_soon(item) is self._rest])
        items[:] = [item for item in items if self._is_soon(item) is not self._rest]

    def _is_soon(self, item: pytest.Item) -> bool:
        return item.nodeid.startswith(self._named) and not item.get_closest_marker("full")


def with_real_nodes(item: pytest.Item) -> bool:
    folder = item.path.parent
    return item.get_closest_marker("cluster") is not None or folder in (item.config.rootpath / real for real in REAL)


def reason_of(report: pytest.TestReport) -> str:
    """The first line of the error."""
    crash = getattr(report.longrepr, "reprcrash", None)
    return (crash.message if crash else str(report.longrepr)).partition("\n")[0]


class Screen:
    """What a person sees while tests run: how many of how many, which now, and each failure at once."""

    def __init__(self) -> None:
        self._began = time.monotonic()
        self._live = sys.stdout.isatty()
        self._told = float("-inf")
        self._files = self.done = self.total = self.failed = 0
        self.running: dict[Connection, str] = {}
        self._say("reading tests")

    def pytest_collectstart(self, collector: pytest.Collector) -> None:
        if isinstance(collector, pytest.File):
            self._files += 1
            self._say(f"reading tests: {self._files} files")

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.failed:
            self.failed += 1
            self._write(f"FAILED {report.nodeid}: {reason_of(report)[:300]}\n")

    @pytest.hookimpl(wrapper=True)
    def pytest_report_teststatus(self) -> Iterator[None]:
        """Without the letter that pytest would print."""
        category, _, word = yield
        return category, "", word

    def show(self) -> None:
        now = sorted(name.partition("tests/")[2] for name in self.running.values())
        failed = f", {self.failed} FAILED" if self.failed else ""
        self._say(f"{self.done} of {self.total}{failed}; now {', '.join(now)}")

    def _say(self, text: str) -> None:
        now = time.monotonic()
        if now - self._told < (0.1 if self._live else NEWS_S):
            return
        self._told = now
        minutes, seconds = divmod(int(now - self._began), 60)
        line = f"{minutes}:{seconds:02} {text}"
        if self._live:
            self._write(line[: os.get_terminal_size().columns - 1])
        else:
            self._write(line[:300] + "\n")

    def _write(self, text: str) -> None:
        sys.stdout.write(f"\r\033[K{text}" if self._live else text)
        sys.stdout.flush()


class Processes:
    """In place of pytest's own loop: forks of this process run the tests, and tell of each."""

    def __init__(self, screen: Screen) -> None:
        self._screen = screen
        self._running: dict[Connection, int] = {}  # what a process tells, and its id
        self._ports: dict[Connection, range] = {}

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtestloop(self, session: pytest.Session) -> bool | None:
        if session.testsfailed or session.config.option.collectonly:
            return None
        session.config._tmp_path_factory.getbasetemp()  # theirs are below it
        self._files = [list(items) for _, items in groupby(session.items, key=lambda item: item.path)]
        self._screen.total = len(session.items)
        real = [any(map(with_real_nodes, items)) for items in self._files]
        self._real = queue(number for number, is_real in enumerate(real) if is_real)
        self._plain = queue(number for number, is_real in enumerate(real) if not is_real)
        try:
            for _ in range(min(PROCESSES, len(self._files))):
                self._fork(session)
            while self._running:
                for told in wait(list(self._running), timeout=1):
                    self._hear(session, told)
                self._screen.show()
                if session.shouldfail:
                    raise session.Failed(session.shouldfail)
        finally:
            for told, process in self._running.items():
                os.kill(process, signal.SIGINT)  # so that each ends the nodes that it has started
                told.close()  # one whose test swallows the signal ends at its next report
            for process in self._running.values():
                os.waitpid(process, 0)
        return True

    def _hear(self, session: pytest.Session, told: Connection) -> None:
        """One message: a test that begins, a report, or the end."""
        hook = session.config.hook
        try:
            kind, value = told.recv()
        except EOFError:
            kind, value = "end", "the process of this test has ended"
        if kind == "begins":
            self._screen.running[told] = value
            self._screen.done += 1
        elif kind == "report":
            hook.pytest_runtest_logreport(
                report=hook.pytest_report_from_serializable(config=session.config, data=value)
            )
        else:
            os.waitpid(self._running.pop(told), 0)
            name = self._screen.running.pop(told, "")
            del self._ports[told]
            if value:
                report = pytest.TestReport(name, (name, None, ""), {}, "failed", value, "call")
                hook.pytest_runtest_logreport(report=report)
                self._fork(session)  # for the files that are left

    def _fork(self, session: pytest.Session) -> None:
        told, tell = Pipe(duplex=False)
        self._ports[told] = next(ports for ports in PORTS if ports not in self._ports.values())
        sys.stdout.flush()
        process = os.fork()
        if process:
            tell.close()
            self._running[told] = process
            return
        own_ports(self._ports[told])
        os.setpgid(0, 0)  # Ctrl-C goes to the parent alone …
        signal.signal(signal.SIGINT, signal.default_int_handler)  # … which passes it on, also in a shell's background
        for heard in (told, *self._running):  # or nobody would notice that the parent has died
            heard.close()
        ended = ""
        try:
            try:
                takes_real = self._ports[told] in PORTS[:CLUSTERS]
                self._work(session, tell, [self._real, self._plain] if takes_real else [self._plain])
            finally:
                session._setupstate.teardown_exact(None)
        except BaseException:
            ended = traceback.format_exc()
        try:
            tell.send(("end", ended))
        finally:
            os._exit(0)

    def _work(self, session: pytest.Session, tell: Connection, queues: list[int]) -> None:
        config = session.config
        plugins = config.pluginmanager
        plugins.unregister(self._screen)
        writer = config.get_terminal_writer()
        config.get_terminal_writer = lambda: writer  # pytest-timeout asks for it before it ends a test
        plugins.unregister(name="terminalreporter")
        plugins.register(Teller(config, tell))
        capture = plugins.getplugin("capturemanager")
        capture.stop_global_capturing()  # into a file that all would share
        capture.start_global_capturing()
        factory = config._tmp_path_factory
        factory._basetemp = factory.mktemp(f"process{os.getpid()}", numbered=False)
        for number in chain.from_iterable(map(taken, queues)):
            items = self._files[number]
            # What lives now lives on. Tests of storage let the collector look at all objects hundreds of times, which
            # took far longer than the tests themselves after some thousand others.
            gc.collect()
            gc.freeze()
            session._setupstate.teardown_exact(items[0])  # of the folder that the file before was in
            # What follows is not known yet: another file, so that what the session shares lives on.
            other = next((file[0] for file in self._files if file is not items), None)
            for item, following in zip(items, [*items[1:], other], strict=True):
                tell.send(("begins", item.nodeid))
                config.hook.pytest_runtest_protocol(item=item, nextitem=following)


def queue(numbers: Iterable[int]) -> int:
    """Returns a pipe from which several processes take these numbers, each number once."""
    out, into = os.pipe()
    for number in numbers:
        os.write(into, number.to_bytes(NUMBER, "big"))
    os.close(into)
    return out


def taken(pipe: int) -> Iterator[int]:
    while number := os.read(pipe, NUMBER):
        yield int.from_bytes(number, "big")


def own_ports(ports: range) -> None:
    from lastgood import testing  # not before pytest has, which rewrites it
    from lastgood_server.tools import local

    local.FREE_PORTS = testing.PORTS = ports


class Teller:
    """In a fork: sends reports home."""

    def __init__(self, config: pytest.Config, tell: Connection) -> None:
        self._config, self._tell = config, tell

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        data: Any = self._config.hook.pytest_report_to_serializable(config=self._config, report=report)
        self._tell.send(("report", data))


def main(arguments: Sequence[str]) -> int:
    rest = arguments[:1] == ["rest"]
    if rest:
        os.environ["TESTS"], arguments = "full", arguments[1:]  # for tests/effort.py
    screen = Screen()
    return int(pytest.main(["-q", *arguments], plugins=[Choice(rest=rest), screen, Processes(screen)]))


if __name__ == "__main__":
    if sys.flags.hash_randomization:  # the order of sets is part of a simulated run, which has to be the same each time
        os.execve(sys.executable, sys.orig_argv, os.environ | {"PYTHONHASHSEED": "0"})
    os.environ.pop("PYTHONHASHSEED", None)  # real nodes have to agree whatever their hashes are
    os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")  # a process with threads is not to be forked
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # ends the nodes too
    sys.exit(main(sys.argv[1:]))

"""Fails any test in which a node logs a second response to a request, or a callback that raised an exception.

A node survives both, so the test itself may notice nothing. The simulation reports them as violations.
"""

import logging
import os
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import pytest

DEFECT_EVENTS: Final = ("request.second_response", "request.callback_failed")
DEPTH_MAX: Final = 6  # of a node's directory below the temporary directory of the run
DIRECTORIES_WITH_NODES: Final = ("compat", "install", "root", "system")


class NodeLogs:
    """Searches the logs of node processes, whether a fixture, the SDK or a command has started them."""

    def __init__(self, root: Path) -> None:
        self._root = root
        self._searched_versions: dict[str, tuple[int, int]] = {}  # size and modification time, by path
        self._reported_lines: set[str] = set()

    def new_defects(self) -> list[str]:
        """Returns the lines that report a defect and that no earlier call has returned."""
        defects = []
        for path in self._paths():
            try:
                status = os.stat(path)
                if self._searched_versions.get(path) == (status.st_size, status.st_mtime_ns):
                    continue
                self._searched_versions[path] = (status.st_size, status.st_mtime_ns)
                lines = Path(path).read_text(errors="replace").splitlines()
            except OSError:  # the test has removed or broken the file
                continue
            defects += [line for line in lines if _is_defect(line) and line not in self._reported_lines]
        self._reported_lines.update(defects)
        return defects

    def _paths(self) -> Iterator[str]:
        for directory, subdirectories, names in os.walk(self._root):
            has_log = "node.log" in names
            if has_log or len(Path(directory).relative_to(self._root).parts) >= DEPTH_MAX:
                subdirectories.clear()
            if has_log and os.path.isfile(path := os.path.join(directory, "node.log")):
                yield path


def _is_defect(line: str) -> bool:
    return any(f'"event":"{event}"' in line for event in DEFECT_EVENTS)


@pytest.fixture(scope="session")
def node_logs(tmp_path_factory: pytest.TempPathFactory) -> NodeLogs:
    return NodeLogs(tmp_path_factory.getbasetemp())


@pytest.fixture(scope="session")
def defects_in_this_process() -> Iterator[list[str]]:
    """Collects the lines that report a defect, independently of the log's destination."""
    defects: list[str] = []
    try:
        from lastgood_server.cluster.telemetry import logs
    except ImportError:  # The SDK's tests also run where the server is not installed.
        yield defects
        return
    write_line = logs.write_line

    def collect_and_write(text: str) -> None:
        # The simulation has its own verdict, which tests with planted bugs expect to be negative.
        if _is_defect(text) and type(logs._sink.stream).__name__ != "LogLines":
            defects.append(text)
        write_line(text)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(logs, "write_line", collect_and_write)
        yield defects


@pytest.fixture(autouse=True)
def logged_defects(request: pytest.FixtureRequest, defects_in_this_process: list[str]) -> Iterator[list[str]]:
    """The defects that this process has logged during the test. A test that provokes some must clear the list."""
    directories = [request.config.rootpath / "tests" / name for name in DIRECTORIES_WITH_NODES]
    may_start_nodes = request.node.get_closest_marker("cluster") or any(map(request.path.is_relative_to, directories))
    node_logs = request.getfixturevalue("node_logs") if may_start_nodes else None
    if may_start_nodes and "tmp_path" in request.fixturenames:
        request.getfixturevalue("tmp_path")  # It is then removed only after its logs have been searched.
    yield defects_in_this_process
    # A command that ran in this process may have redirected the log, which a later test expects on stderr.
    if (logs := sys.modules.get("lastgood_server.cluster.telemetry.logs")) and getattr(
        logs._sink.stream, "closed", False
    ):
        logs.configure(bridge_stdlib=False)
    if logs:  # The bridge would repeat the warnings of the SDK in the output of a later command.
        root = logging.getLogger()
        root.handlers[:] = [handler for handler in root.handlers if not isinstance(handler, logs._StdlibHandler)]
    defects = defects_in_this_process + (node_logs.new_defects() if node_logs else [])
    defects_in_this_process.clear()
    if defects:
        pytest.fail(f"a node logged {len(defects)} defects; the first is:\n{defects[0]}", pytrace=False)

"""`lastgood watch --exec` on an edge device, whose network link fails, corrupts data and recovers."""

import json
import os
import shlex
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from urllib.parse import urlsplit

import pytest
from click.testing import CliRunner

from lastgood_server.tools.cli.main import cli
from tests.system.contract_client import Client
from tests.system.users import extending
from tests.unit.cluster.transfer.conftest import Proxy
from tests.waiting import until

pytestmark = pytest.mark.cluster

# Keeps what it gets, and says so; fails as long as there is a file `red`.
LOADER = """
import os, shutil, stat, sys
mark, path = sys.argv[1:]
if os.path.exists("red"):
    sys.exit(3)
print(json.dumps([mark, stat.filemode(os.stat(path).st_mode), open(path, "rb").read().hex()]), flush=True)
"""


class Edge:
    """The watcher, and what its command has had."""

    def __init__(self, folder: Path, endpoints: list[str], space: str, *options: str) -> None:
        self.folder = folder
        (folder / "load.py").write_text("import json\n" + LOADER)
        command = shlex.join([sys.executable, str(folder / "load.py"), "$HOME;*"])
        words = ["watch", "--exec", command, "--every", "1s", *options, space]
        with (folder / "errors").open("wb") as errors:
            self.process = subprocess.Popen(
                [sys.executable, "-m", "lastgood_server.tools.cli.main", *words],
                env={**os.environ, "LASTGOOD_ENDPOINTS": ",".join(endpoints), "TMPDIR": str(folder)},
                cwd=folder,
                stdout=subprocess.PIPE,
                stderr=errors,
                text=True,
            )

    def line(self) -> str:
        assert self.process.stdout is not None
        return self.process.stdout.readline()

    def next(self, *, after_failures: bool = False) -> bytes:
        """The next state that the command had."""
        line = self.line()
        while after_failures and "exit status 3" in line:
            line = self.line()
        mark, mode, content = json.loads(line)
        assert (mark, mode) == ("$HOME;*", "-rw-------")
        assert ": done" in self.line()
        return bytes.fromhex(content)

    def end(self) -> None:
        self.process.send_signal(signal.SIGTERM)
        self.process.communicate(timeout=60)


Start = Callable[..., Edge]


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Start]:
    edges: list[Edge] = []

    def begin(endpoints: list[str], space: str, *options: str) -> Edge:
        edges.append(Edge(tmp_path, endpoints, space, *options))
        return edges[-1]

    yield begin
    for edge in edges:
        edge.end()
    assert [edge.process.returncode for edge in edges] == [0] * len(edges)
    assert list(tmp_path.glob("lastgood-*")) == []


def write(api: Client, space: str, content: bytes) -> None:
    api.good("PUT", f"/v1/spaces/{space}/data?offset=0", content)


def test_each_confirmed_state_is_delivered_once(api: Client, start: Start) -> None:
    place = "/v1/spaces/edge-states"
    edge = start(list(api.endpoints.values()), "edge-states")  # it waits for the space
    api.good("PUT", place, {})
    api.good("PUT", f"{place}/state", {"gold": 1})
    assert json.loads(edge.next()) == {"gold": 1}
    update = api.good("POST", f"{place}/updates", {"label": "v2", "deadline_s": 600})
    api.good("PUT", f"{place}/state", {"gold": -1})
    late = start(list(api.endpoints.values()), "edge-states")
    assert json.loads(late.next()) == {"gold": 1}  # who comes during the update gets what was there before
    api.good("POST", f"{place}/updates/{update['id']}/abort", {})
    update = api.good("POST", f"{place}/updates", {"label": "v3", "deadline_s": 600})
    api.good("PUT", f"{place}/state", {"gold": 3})
    api.good("POST", f"{place}/updates/{update['id']}/confirm", {})
    assert json.loads(edge.next()) == {"gold": 3}  # neither -1 nor, after the abort, 1 once more
    assert json.loads(late.next()) == {"gold": 3}


@pytest.mark.slow
@pytest.mark.parametrize("end", ["confirm", "abort", "deadline"])
def test_unconfirmed_option_delivers_states_during_an_update(api: Client, start: Start, end: str) -> None:
    place = f"/v1/spaces/edge-tried-{end}"
    api.good("PUT", place, {})
    api.good("PUT", f"{place}/state", {"fw": 1})
    edge = start(list(api.endpoints.values()), place.rpartition("/")[2], "--unconfirmed")
    assert json.loads(edge.next()) == {"fw": 1}
    update = api.good("POST", f"{place}/updates", {"label": "fw-2", "deadline_s": 4 if end == "deadline" else 600})
    with extending(api, update["id"], 4):
        api.good("PUT", f"{place}/state", {"fw": 2})
        assert json.loads(edge.next()) == {"fw": 2}
    if end != "deadline":
        api.good("POST", f"{place}/updates/{update['id']}/{end}", {})
    if end == "confirm":
        api.good("PUT", f"{place}/state", {"fw": 3})
    assert json.loads(edge.next()) == {"fw": 3 if end == "confirm" else 1}


@pytest.mark.slow
def test_state_is_redelivered_after_the_command_fails(api: Client, start: Start, tmp_path: Path) -> None:
    api.good("PUT", "/v1/spaces/edge-red", {})
    write(api, "edge-red", b"first")
    (tmp_path / "red").touch()
    edge = start(list(api.endpoints.values()), "edge-red")
    assert "exit status 3" in edge.line()
    (tmp_path / "red").unlink()
    assert edge.next(after_failures=True) == b"first"
    (tmp_path / "red").touch()
    write(api, "edge-red", b"worse")
    assert "exit status 3" in edge.line()
    write(api, "edge-red", b"first")
    until(lambda: "version 3," in edge.line())  # before that it may try the other again
    (tmp_path / "red").unlink()
    assert edge.next(after_failures=True) == b"first"  # once more: the command may have done half of the other


@pytest.mark.slow
def test_latest_state_arrives_over_an_unreliable_link(api: Client, start: Start, tmp_path: Path) -> None:
    """The link corrupts bytes, truncates responses, and then drops all traffic for a while."""
    content = os.urandom(2_500_000)
    api.good("PUT", "/v1/spaces/edge-link", {})
    api.good("PUT", "/v1/spaces/edge-link/data?offset=0", content[:1_000_000])
    api.good("PUT", "/v1/spaces/edge-link/data?offset=1000000", content[1_000_000:2_000_000])
    api.good("PUT", "/v1/spaces/edge-link/data?offset=2000000", content[2_000_000:])
    node = urlsplit(next(iter(api.endpoints.values())))

    def complaints() -> int:
        return (tmp_path / "errors").read_text().count("no connection")

    # The second piece comes with a wrong byte, then its answer breaks off, then it comes whole.
    link = Proxy((node.hostname, node.port), [("flip", 1_500_000), 500_000])
    try:
        edge = start(["http://{}:{}".format(*link.address), "127.0.0.1:1"], "edge-link", "--timeout", "3")
        assert edge.next() == content
        assert len(link.passed) == 3 and link.passed[2] < 1_600_000  # the first piece came once
        before = complaints()
        link.open.clear()
        write(api, "edge-link", b"missed")
        write(api, "edge-link", b"newest")
        until(lambda: complaints() > before or edge.process.poll() is not None, "it never complained")
        assert edge.process.poll() is None
        link.reset()
        assert edge.next() == b"newest" + content[6:]
    finally:
        link.stop()
    assert complaints() == before + 1  # not at each try


@pytest.mark.parametrize(
    "words", [["--exec", "true"], ["--exec", "true", "--after", "1", "x"], ["--exec", "no-such-program", "x"],
              ["--exec", "'", "x"], ["--every", "1s", "x"], ["--unconfirmed", "x"], ["--space", "x", "x"]]
)  # fmt: skip
def test_invalid_arguments_are_a_usage_error(words: list[str]) -> None:
    assert CliRunner().invoke(cli, ["watch", "--endpoints", "127.0.0.1:1", *words]).exit_code == 2

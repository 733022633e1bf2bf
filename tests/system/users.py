"""Helpers that access real nodes as users do: through the CLI, the metrics, and a program that keeps writing."""

import contextlib
import json
import os
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final, Self

from click.testing import CliRunner, Result

import lastgood
from lastgood_server.tools.cli.main import cli
from lastgood_server.tools.local import LocalCluster
from lastgood_server.tools.probe import NO_CLIENT_SECRETS, fetch
from tests.system.contract_client import Client
from tests.waiting import until

COMMAND: Final = (sys.executable, "-P", "-m", "lastgood_server.tools.cli.main")
# The client keeps its connection to a stalled node. By default, it gives up on the node within three seconds.
STAYS_CONNECTED: Final = lastgood.Timing(connect_s=30, heartbeat_s=30, stall_s=30)
# A cluster that refuses connections soon counts as down, and one that is only slow does not.
SOON_DOWN = lastgood.Timing(unreachable_s=1, connect_s=30, heartbeat_s=30, stall_s=30)
_LONG_PAUSES: Final = """
import sys
from lastgood.api.spaces import PAUSE_S_MAX
from lastgood_server.cluster.node_main import main
from lastgood_server.cluster.service.writing.pauses import Pauses
def begin(self, space, tx_id, seconds, original=Pauses.begin):
    return original(self, space, tx_id, 600 if seconds == PAUSE_S_MAX else seconds)
Pauses.begin = begin
sys.exit(main(sys.argv[1:]))
"""
# Runs a node on which a pause of the maximum duration, three seconds, does not expire during a test.
NODE_WITH_LONG_PAUSES: Final = (sys.executable, "-P", "-c", _LONG_PAUSES)
PATIENCE_S: Final = 60.0


class User:
    """The command line on one cluster, run in `folder`. `environ` is added to the environment."""

    def __init__(self, cluster: LocalCluster, folder: Path, **environ: str) -> None:
        self.folder = folder
        self.endpoints = cluster.endpoints
        self.environ = {"LASTGOOD_ENDPOINTS": ",".join(self.endpoints), **environ}

    def start(self, *words: str, **options: Any) -> subprocess.Popen[bytes]:
        """Starts a command as a process of its own."""
        options = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE, **options}
        return subprocess.Popen([*COMMAND, *words], env=os.environ | self.environ, cwd=self.folder, **options)

    def invoke(self, *words: object, given: str | bytes | None = None) -> Result:
        """Runs a command in this process, which saves a second. `given` is its standard input."""
        with contextlib.chdir(self.folder):
            return CliRunner().invoke(cli, list(map(str, words)), input=given, env=self.environ)

    def run(self, *words: object, code: int = 0, given: str | bytes | None = None) -> str:
        """Returns all that a command prints. It must end with `code`."""
        done = self.invoke(*words, given=given)
        assert done.exit_code == code, (words, done.output, done.exception)
        return done.output

    def json(self, *words: object, code: int = 0) -> Any:
        """Returns the last document that a command prints with --json; of a command that fails, the first."""
        said = [line for line in self.run(*words, "--json", code=code).splitlines() if line[:1] in "{["]
        said = [line for line in said if not line.startswith('{"progress"')]  # of a command that took a second
        return json.loads(said[-1] if code == 0 else said[0])

    def names(self) -> set[str]:
        return {space["name"] for space in self.json("space", "list")}

    def root(self, space: str) -> str:
        return self.json("snapshot", "create", space)["root"]


def metric(url: str, name: str, trust: Any = NO_CLIENT_SECRETS) -> float:
    """Returns a node's `lastgood_<name>`. The name includes the labels, if it has any."""
    answer = fetch(url, "/metrics", trust=trust, timeout_s=PATIENCE_S)
    assert answer is not None, f"{url} does not answer"
    samples = dict(line.rsplit(" ", 1) for line in answer.body.decode().splitlines() if line[0] != "#")
    return float(samples[f"lastgood_{name}"])


def wait_until_journals_are_compacted(urls: Sequence[str], index: float, trust: Any = NO_CLIENT_SECRETS) -> None:
    """Waits until a member whose log ends at `index` can catch up with these nodes only by a snapshot transfer."""
    until(
        lambda: all(metric(url, "journal_first_index", trust) > index + 1 for url in urls),
        f"a journal still has the entries after index {index:g}",
    )


def make_leader(store: lastgood.sync.Store, node_id: str) -> None:
    """Waits until that node has taken over. The leader abandons a transfer that takes longer than a second."""

    def has_taken_over() -> bool:
        try:
            store.move_leader(node_id)
        except lastgood.Conflict:
            return False
        return True

    until(has_taken_over, f"{node_id} did not become the leader")


@contextmanager
def extending(api: Client, update: int, deadline_s: float) -> Iterator[None]:
    """Moves the deadline of an update for as long as the block takes."""
    over = threading.Event()

    def extend() -> None:
        while not over.wait(0.2):
            api.good("POST", f"/v1/updates/{update}/extend", {"deadline_s": deadline_s})

    with ThreadPoolExecutor(1) as thread:
        extended = thread.submit(extend)
        try:
            yield
        finally:
            over.set()
        extended.result()


def resident_bytes(cluster: LocalCluster, node_id: str) -> int:
    return int(Path(f"/proc/{cluster.pid_of(node_id)}/statm").read_text().split()[1]) * 4096


class Writer(threading.Thread):
    """Counts up in a space of its own during a `with` block, by the SDK. No write may fail, be lost or count twice."""

    def __init__(self, endpoints: Sequence[str], space: str = "load", **limits: float) -> None:
        super().__init__()
        self.count = 0
        self._endpoints, self._space, self._limits = endpoints, space, limits
        self._ended = threading.Event()
        self._failure: BaseException | None = None

    def run(self) -> None:
        try:
            with lastgood.sync.connect(self._endpoints, **self._limits) as store:
                room = store.space(self._space, create=True)
                while not self._ended.wait(0.002):
                    done = room.write(0, b"%08d" % (self.count + 1))
                    self.count += 1
                    assert done.lvc == self.count, "a write was applied twice or not at all"
                assert room.read() == b"%08d" % self.count
        except BaseException as error:
            self._failure = error

    def goes_on(self) -> None:
        """Waits for twenty more writes."""
        before = self.count
        until(lambda: self.count > before + 20 or not self.is_alive(), "nothing is written any more")

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._ended.set()
        self.join()
        if self._failure is not None:
            raise self._failure


def listens(port: int) -> bool:
    with socket.socket() as asked:
        return asked.connect_ex(("127.0.0.1", port)) == 0

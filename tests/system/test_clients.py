"""The clients of examples/clients, today's and the released ones, each through the same story on three nodes."""

from __future__ import annotations

import os
import shutil
import socket
import subprocess
import threading
from contextlib import contextmanager, suppress
from pathlib import Path
from urllib.parse import urlsplit

import pytest
from click.testing import CliRunner

from lastgood_server.tools.cli.main import cli
from lastgood_server.tools.local import LocalCluster
from tests.system.contract_client import Client
from tests.waiting import until

pytestmark = [pytest.mark.cluster, pytest.mark.full]
NODES = 3
DRIVERS = Path(__file__).parent / "clients"
ROOT = Path(__file__).resolve().parents[2]
# People have copied the released ones, so these must keep working unchanged. Equal files run once.
FILES = [*ROOT.glob("examples/clients/lastgood.*"), *ROOT.glob("tests/compat/*/clients/lastgood.*")]
CLIENTS = sorted({path.read_bytes(): path for path in FILES}.values())


@pytest.fixture(scope="module", params=CLIENTS, ids=lambda path: f"{path.parts[-3]}{path.suffix}")
def command(request, tmp_path_factory):
    program = {".mjs": "node", ".go": "go"}[request.param.suffix]
    tmp_path = tmp_path_factory.mktemp(program)
    if shutil.which(program) is None:
        pytest.skip(f"{program} is not on the PATH")
    if program == "node":
        shutil.copy(request.param, tmp_path)
        return ["node", Path(shutil.copy(DRIVERS / "driver.mjs", tmp_path))]
    (tmp_path / "lastgood").mkdir()
    shutil.copy(request.param, tmp_path / "lastgood")
    shutil.copy(DRIVERS / "driver.go", tmp_path)
    (tmp_path / "go.mod").write_text("module driver\n\ngo 1.19\n")
    settings = {"GOCACHE": str(tmp_path / "cache"), "GOPATH": str(tmp_path / "path"), "GOFLAGS": "-buildvcs=false"}
    subprocess.run(["go", "build", "-o", "driver"], cwd=tmp_path, env=os.environ | settings, check=True)
    return [tmp_path / "driver"]


class Relay:
    """A way to one node. With `instead`, it calls that in place of passing the answer of a save on, and breaks."""

    def __init__(self, url: str) -> None:
        self.instead = None
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.url = f"http://127.0.0.1:{self.listener.getsockname()[1]}"
        self._node = ("127.0.0.1", urlsplit(url).port)
        threading.Thread(target=self._accept, daemon=True).start()

    def _accept(self) -> None:
        with suppress(OSError), self.listener:
            while True:
                threading.Thread(target=self._serve, args=[self.listener.accept()[0]], daemon=True).start()

    def _serve(self, client: socket.socket) -> None:
        with suppress(OSError), client, socket.create_connection(self._node) as node:
            threading.Thread(target=self._pass, args=[client, node], daemon=True).start()
            self._pass(node, client)

    def _pass(self, source: socket.socket, target: socket.socket) -> None:
        with suppress(OSError):
            while chunk := source.recv(65536):
                if chunk.startswith(b"HTTP/1.1 200") and b"\r\nETag: " in chunk and self.instead is not None:
                    instead, self.instead = self.instead, None
                    instead()
                    break
                target.sendall(chunk)
        with suppress(OSError):
            target.shutdown(socket.SHUT_RDWR)


@contextmanager
def driven(command, name, urls):
    """Yields a function that has the client execute commands, and returns its answers."""
    with subprocess.Popen([*command, name, *urls], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:

        def do(words: str) -> list[str]:
            print(*words.split(), sep="\n", file=process.stdin, flush=True)
            return [process.stdout.readline().strip() for _ in words.split()]

        try:
            yield do
        finally:
            process.kill()


def test_a_client_saves_each_state_once_and_no_bad_one_after_a_rollback(whole, command):
    name = f"room-{command[-1].parent.name}"
    leader, base = until(whole.leader, "no leader"), f"/v1/spaces/{name}"
    others = {node.id: node.http for node in whole.nodes if node.id != leader}
    api = Client(others)
    api.good("PUT", base, {})
    relays = [Relay(url) for url in (whole.node(leader).http, *others.values())]

    def lose_next_answer(instead) -> None:
        def once() -> None:
            for relay in relays:
                relay.instead = None
            instead()

        for relay in relays:
            relay.instead = once

    def another_saves(gold: int) -> None:
        etag = api.ask("GET", f"{base}/state").headers["etag"]
        api.good("PUT", f"{base}/state", {"gold": gold}, If_Match=etag)

    with driven(command, name, [relay.url for relay in relays]) as do:
        assert do("load earn earn") == ["0", "1", "2"]
        assert api.ask("PUT", f"{base}/state", {"gold": -1}).code == "precondition_required"
        another_saves(10)
        assert do("earn load earn") == ["conflict", "10", "11"]

        assert do("guard earn fail earn load") == ["guarded", "12", "failed", "rolled back", "11"]
        assert do("guard earn") == ["guarded", "12"]
        (update,) = [one["id"] for one in api.good("GET", f"{base}/updates") if one["state"] == "open"]
        api.good("POST", f"/v1/updates/{update}/abort")
        assert do("earn load fail load") == ["rolled back", "rolled back", "failed", "11"]
        assert do("guard earn end") == ["guarded", "12", "confirmed"]

        lose_next_answer(lambda: whole.kill(leader))
        assert do("earn earn") == ["13", "14"] and leader not in whole.running()
        lose_next_answer(lambda: another_saves(20))  # on top of the save whose answer is lost
        assert do("earn earn load watch") == ["15", "conflict", "20", "13"]

        api.good("POST", f"{base}/rollback", {"to": "lvc:2"})
        assert do("watch earn earn load earn") == ["14", "rolled back", "rolled back", "2", "3"]
    for relay in relays:
        relay.listener.shutdown(socket.SHUT_RDWR)
    values = [one["value"] for one in api.good("GET", f"{base}/state/log?path=/gold")["values"]]
    assert values[::-1] == [1, 2, 10, 11, 12, 11, 12, 11, 12, 13, 14, 15, 20, 2, 3]


def test_a_client_with_a_token_reaches_its_room_at_any_cluster_of_a_fleet(command, tmp_path, monkeypatch):
    with (
        LocalCluster.create(tmp_path / "a", nodes=1, secure=True).up() as a,
        LocalCluster.create(tmp_path / "b", nodes=1, secure=True, secure_like=a.folder).up() as b,
    ):
        trust = a.trust()
        words = f"a={a.endpoints[0]}", f"b={b.endpoints[0]}", "--cacert", trust.cafile, "--token-file", trust.token_file
        assert CliRunner().invoke(cli, ["fleet", "create", *words]).exit_code == 0
        monkeypatch.setenv("TOKEN", trust.token)
        for name in ("NODE_EXTRA_CA_CERTS", "SSL_CERT_FILE"):
            monkeypatch.setenv(name, trust.cafile)
        for gold, cluster in ((0, a), (2, b)):  # one of them redirects
            with driven(command, "room-1", cluster.endpoints) as do:
                assert do("load earn guard earn end") == [
                    str(gold),
                    str(gold + 1),
                    "guarded",
                    str(gold + 2),
                    "confirmed",
                ]

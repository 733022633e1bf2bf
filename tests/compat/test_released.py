"""What was released goes on working: programs, their names and options, and stored data. A folder for each release."""

from __future__ import annotations

import asyncio
import hashlib
import json
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass, fields
from pathlib import Path
from typing import Any, Final

import pytest
from click.testing import CliRunner

import lastgood
import lastgood.sqlite
from lastgood.files import in_parallel
from lastgood_server.cluster.config import NodeConfig
from lastgood_server.tools.cli.main import cli
from lastgood_server.tools.local import LocalCluster
from tests.compat.releases import WHEELS, environ_of
from tests.compat.stored import AT_ONCE, compare, opened
from tests.compat.surface import lost, lost_routes
from tests.system.contract_client import get, get_json

RELEASES: Final = sorted(path.parent for path in Path(__file__).parent.glob("*/program.py"))


@dataclass(frozen=True)
class Released:
    """A release, and a cluster of today's nodes on the data that its nodes stored."""

    files: Path  # as released
    stored: Path  # unpacked
    cluster: LocalCluster

    def document(self, name: str) -> Any:
        return json.loads((self.files / name).read_text())

    def run(self, *words: str) -> str:
        done = CliRunner().invoke(cli, words, env={"LASTGOOD_ENDPOINTS": ",".join(self.cluster.endpoints)})
        assert done.exit_code == 0, (words, done.output, done.exception)
        return done.output


@pytest.fixture(scope="module", params=RELEASES, ids=lambda path: path.name)
def released(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Released]:
    with opened(request.param, tmp_path_factory.mktemp("released")) as (stored, cluster):
        yield Released(request.param, stored, cluster)


@pytest.mark.cluster
def test_stored_data_opens_whole(released: Released) -> None:
    """Every byte and every snapshot, on every node; then the way back to the oldest snapshot still works, and
    deleted spaces come back."""
    every = json.loads((released.stored / "facts.json").read_text())
    facts = every["spaces"]

    async def all_back() -> None:
        async with lastgood.connect(",".join(released.cluster.endpoints)) as store:

            async def back(name: str) -> None:
                snapshots, space = facts[name]["snapshots"], await store.space(name)
                first = min(map(int, snapshots))
                await space.rollback(first)
                again = await space.snapshot()
                assert again.root == snapshots[str(first)]["root"], name

            await in_parallel([name for name, fact in facts.items() if fact["snapshots"]], AT_ONCE, back)
            for name, state in every.get("deleted", {}).items():
                assert await (await store.restore_space(name)).load() == state, name

    for endpoint in released.cluster.endpoints:
        asyncio.run(compare(endpoint, every))
        for name, sums in every.get("sql", {}).items():
            for at, wanted in sums.items():
                with closing(lastgood.sqlite.connect(endpoint, name, at=None if at == "now" else at)) as db:
                    found = db.execute("select count(*), round(sum(price), 3) from items").fetchone()
                    assert list(found) == wanted, (name, at)
    asyncio.run(all_back())


@pytest.mark.cluster
def test_sent_snapshots_and_backups_are_read(released: Released) -> None:
    backups, sent = str(released.stored / "backups"), str(released.stored / "room-1.lgs")
    facts = json.loads((released.stored / "facts.json").read_text())["spaces"]
    assert json.loads(released.run("receive", sent, "--space", "received", "--json").splitlines()[-1])
    verified = [json.loads(line) for line in released.run("backup", "verify", backups, "--json").splitlines()]
    assert verified
    released.run("backup", "restore", backups, "room-2", "--space", "restored")

    async def restored() -> None:
        async with lastgood.connect(",".join(released.cluster.endpoints)) as store:
            held = await (await store.space("restored")).read()
            assert hashlib.sha256(held).hexdigest() == facts["room-2"]["sha256"]
            again = await (await store.space("received")).snapshot()
            assert again.root in [each["root"] for each in facts["room-1"]["snapshots"].values()]

    asyncio.run(restored())


@pytest.mark.cluster
@pytest.mark.parametrize("client", ["today's client", "its own client"])
def test_a_program_of_then_runs_unchanged(released: Released, client: str) -> None:
    own = [environ_of(release)["PYTHONPATH"] for release, wheel in WHEELS.items() if wheel.parent == released.files]
    old = own if client == "its own client" else []
    path = os.pathsep.join(filter(None, [*old, os.environ.get("PYTHONPATH")]))
    program = released.files / "program.py"
    if old and "import lastgood" not in program.read_text():  # it speaks plain HTTP, so its client gets an older one
        program = program.parents[1] / "299c34d3" / "program.py"
    command = [sys.executable, str(program), ",".join(released.cluster.endpoints)]
    done = subprocess.run(command, env={**os.environ, "PYTHONPATH": path}, capture_output=True, text=True, timeout=60)
    with lastgood.sync.connect(released.cluster.endpoints) as store:
        for made in list(store.spaces(prefix="program-words")):  # the program of 0.4.0 needs this name to be free
            store.space(made.name).delete()
    assert (done.stdout, done.returncode) == ("ok\n", 0), done.stderr


@pytest.mark.cluster
def test_routes_and_metrics_are_there(released: Released) -> None:
    url = released.cluster.endpoints[0]
    assert lost_routes(released.document("openapi.json"), get_json(f"{url}/openapi.json")) == []
    scraped = get(f"{url}/metrics")[1].decode().splitlines()
    assert [line for line in (released.files / "metrics.txt").read_text().splitlines() if line not in scraped] == []


@pytest.mark.parametrize("release", RELEASES, ids=lambda path: path.name)
def test_names_options_and_settings_are_there(release: Path) -> None:
    assert lost(json.loads((release / "surface.json").read_text())) == []
    settings = {field.name for field in fields(NodeConfig)}
    assert [name for name in json.loads((release / "settings.json").read_text()) if name not in settings] == []


def test_the_comparison_sees_what_is_gone() -> None:
    old = {
        "sdk": {"lastgood.connect": ["endpoints", "magic"], "lastgood.gone": None},
        "cli": {"up": ["--nodes", "--x"]},
    }
    assert lost(old) == ["SDK lastgood.connect(magic)", "SDK lastgood.gone", "command up --x"]
    answer = {"schema": {"properties": {"id": {}, "gone": {}}}}
    was = {"paths": {"/a": {"get": {"parameters": [{"in": "query", "name": "at"}], "responses": {"200": answer}}}}}
    now = {"paths": {"/a": {"get": {"responses": {"200": {"schema": {"properties": {"id": {}}}}}}}}}
    assert lost_routes(was, now) == ["GET /a at", "GET /a responses .gone"]


def test_the_command_is_found_as_a_module() -> None:
    """Its name until 0.2; unit files and images have it."""
    called = [sys.executable, "-m", "lastgood_server.cluster.cli.main", "--version"]
    assert subprocess.run(called, capture_output=True, text=True).stdout.startswith("lastgood, version")

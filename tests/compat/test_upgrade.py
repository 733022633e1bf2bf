"""Released clusters are upgraded node by node while a program writes through a released client."""

import asyncio
import json
import os
import subprocess
import sys
from collections.abc import Collection
from copy import deepcopy
from dataclasses import fields
from pathlib import Path
from typing import Final

import pytest

import lastgood
from lastgood_server.chaos.game_day.game import Game
from lastgood_server.cluster.config import NodeConfig
from lastgood_server.node.log.levels import LEVEL, RELEASE
from lastgood_server.tools.local import LocalCluster
from tests.compat.releases import (
    LAST,
    LEVELS,
    WHEELS,
    change,
    environ_of,
    lead,
    today,
)
from tests.compat.stored import compare, opened
from tests.system.contract_client import Client
from tests.system.users import wait_until_journals_are_compacted
from tests.waiting import PATIENT, until

COMMAND: Final = (sys.executable, "-P", "-c", "import lastgood_server; lastgood_server.main()")
MANUAL: Final = Path(__file__).parents[2] / "docs" / "operations.md"
WRITER: Final = """
import itertools, sys, lastgood.sync
with lastgood.sync.connect(sys.argv[1]) as store:
    room = store.space("written-meanwhile", create=True)
    for count in itertools.count():
        room.write(8 * count, b"%08d" % count)
        print(count, flush=True)
"""


@pytest.mark.cluster
def test_rolling_upgrade_preserves_data_and_concurrent_writes(tmp_path: Path) -> None:
    released = environ_of(LAST)
    with opened(WHEELS[LAST].parent, tmp_path, env=released) as (stored, old), today(old) as new:
        facts = json.loads((stored / "facts.json").read_text())
        endpoints, api = ",".join(old.endpoints), Client({node.id: node.http for node in old.nodes})

        def command(*words: str, env: dict[str, str], **options: str) -> str:
            environ = {**os.environ, "LASTGOOD_ENDPOINTS": endpoints, **env}
            done = subprocess.run([*COMMAND, *words], env=environ, capture_output=True, text=True, **options)
            assert done.returncode == 0, (words, done.stdout, done.stderr)
            return done.stdout

        def cluster() -> tuple[int, set[str]]:
            found = api.good("GET", "/v1/cluster")
            return found["cluster_version"], {node["version"] for node in found["nodes"]}

        until(lambda: cluster()[1] == {LAST}, "not all nodes have told their release")
        level = cluster()[0]
        assert level == LEVELS[LAST]
        command("snapshot", "create", "--prefix", "room-", "--label", "before", env=released)
        command("write", "room-1", "--offset", "0", "-", input="a bad change", env=released)
        program = [sys.executable, "-c", WRITER, endpoints]
        environ = os.environ | released
        with subprocess.Popen(program, env=environ, stdout=subprocess.PIPE, text=True) as writer:
            try:
                for node_id in old.ids:
                    assert cluster()[0] == level, "no release but the newest can do more"
                    change(new, node_id)
                until(lambda: cluster()[0] == LEVEL, "the level was not raised")
                command("write", "room-2", "--offset", "0", "-", input="another", env={})
                said = command("rollback", "--prefix", "room-", "@before", env={})
                assert writer.poll() is None, "a write failed"
            finally:
                writer.terminate()
            written = len(writer.stdout.readlines())
        assert "2 spaces rolled back" in said, said
        for node in new.nodes:
            asyncio.run(compare(node.http, facts))
        with lastgood.sync.connect(endpoints) as store:
            held = store.space("written-meanwhile").read()
        assert held[: 8 * written] == b"".join(b"%08d" % count for count in range(written))
        for node_id in new.ids:
            metrics = api.raw("GET", "/metrics", node=node_id).body.decode().splitlines()
            assert {"lastgood_audits_diverged_total 0.0", "lastgood_states_lost_total 0.0"} <= set(metrics)


@pytest.mark.slow
@pytest.mark.cluster
def test_snapshot_transfer_works_between_released_and_current_nodes(tmp_path: Path) -> None:
    settings = {"journal_bytes_max": 256 << 10, "checkpoint_bytes": 64 << 10, "checkpoint_interval_ms": 200}
    made = LocalCluster.create(tmp_path / "c", settings=settings | PATIENT, env=environ_of(LAST))
    with made.up() as old, today(old) as new, lastgood.sync.connect(old.endpoints) as store:
        rooms = [store.space(f"room-{number}", create=True) for number in range(4)]
        games = [Game(number, nbytes) for number, nbytes in enumerate([1_000, 20_000, 200_000], 1)]
        for sender, receiver, receiving_cluster in (("n1", "n3", new), ("n3", "n2", old)):
            lead(old, sender)
            old.stop([receiver])
            missed_index = store.cluster().commit_index
            for _ in range(48):
                lvc = rooms[0].write(0, content := os.urandom(64 << 10)).lvc
            rooms[0].write(0, b"later")
            saved = {}
            for room, game in [*zip(rooms[1:], games, strict=True)] * 3:
                state = deepcopy(game.step())
                saved[room.name, room.save(state).lvc] = state
            wait_until_journals_are_compacted([node.http for node in old.nodes if node.id != receiver], missed_index)
            receiving_cluster.start([receiver])
            receiving_cluster.wait_ready(node_ids=[receiver], installed=True)
            with lastgood.sync.connect(old.node(receiver).http) as there:
                assert [row.state for row in there.transfers() if row.direction == "in"][:1] == ["done"]
            api = Client({receiver: old.node(receiver).http})
            assert api.good("GET", f"/v1/spaces/room-0/data?at_lvc={lvc}") == content
            for (name, lvc), state in saved.items():
                assert api.good("GET", f"/v1/spaces/{name}/state?at=lvc:{lvc}") == state


def test_every_earlier_feature_level_has_a_recorded_release() -> None:
    assert set(range(2, LEVEL)) <= set(LEVELS.values())


def new_settings() -> set[str]:
    known = json.loads((WHEELS[LAST].parent / "settings.json").read_text())
    return {field.name for field in fields(NodeConfig)} - set(known)


def test_manual_names_the_settings_that_a_downgrade_must_remove() -> None:
    steps = MANUAL.read_text().partition("\n## Downgrade\n")[2].partition("\n## ")[0]
    assert LAST in steps and [name for name in new_settings() if f"`{name}`" not in steps] == []


@pytest.mark.slow
@pytest.mark.cluster
def test_documented_upgrade_downgrade_and_recovery_preserve_data(tmp_path: Path) -> None:
    level, to_remove = LEVELS[LAST], new_settings()
    made = LocalCluster.create(tmp_path / "c", settings=PATIENT, env=environ_of(LAST))
    with made.up() as old, today(old) as new:
        written: list[bytes] = []

        def edit(node_id: str, add: str = "", remove: Collection[str] = ()) -> None:
            path = old.folder / node_id / "node.toml"
            kept = [line for line in path.read_text().splitlines(keepends=True) if line.split(" =")[0] not in remove]
            path.write_text("".join([add, *kept]))

        def goes_on(node_id: str, version: str) -> None:
            """The node runs that release at the old level, has all writes, and takes another."""
            url = old.node(node_id).http
            with lastgood.sync.connect(url) as store:
                until(lambda: store.cluster().cluster_version == level, "the level differs")
                until(
                    lambda: any((one.id, one.version) == (node_id, version) for one in store.cluster().nodes), version
                )
                room = store.space("room", create=True)
                room.write(8 * len(written), block := os.urandom(8))
                written.append(block)
                store.snapshot_many(prefix="room", label=f"after-{len(written)}")
            assert Client({node_id: url}).good("GET", "/v1/spaces/room/data") == b"".join(written)

        goes_on("n1", LAST)
        for node_id in old.ids:
            edit(node_id, add=f"level_max = {level}\njoin = true\nfounding_wait_ms = 1000\n")
            change(new, node_id)
            goes_on(node_id, RELEASE)
        for node_id in old.ids:
            new.stop([node_id])
            edit(node_id, remove=to_remove)
            change(old, node_id)
            goes_on(node_id, LAST)

        old.stop()
        words = [*COMMAND, "recover", old.node("n1").data, "--as", "second", "--yes"]
        said = subprocess.run(words, capture_output=True, text=True, check=True).stderr
        assert (f"level_max = {level}" in said) == (level < LEVEL), said
        edit("n1", add='cluster_id = "second"\n', remove={"cluster_id"})
        for cluster, version in ((new, RELEASE), (old, LAST)):
            change(cluster, "n1")
            goes_on("n1", version)
            cluster.stop(["n1"])

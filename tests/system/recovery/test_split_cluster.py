"""Follows docs/recovery.md to salvage the data that only one side of a split cluster has."""

import json
import shutil
import subprocess
import tempfile
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from lastgood_server.tools.cli.main import cli
from lastgood_server.tools.local import LocalCluster, free_ports
from lastgood_server.tools.probe import ready, ready_checks
from tests.system.recovering import edit, recover, set_cluster
from tests.system.users import COMMAND
from tests.waiting import until

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


def run(*words: object) -> str:
    done = CliRunner().invoke(cli, list(map(str, words)))
    assert done.exit_code == 0, (words, done.output)
    return done.stdout


@pytest.fixture
def games(started) -> LocalCluster:
    return started(nodes=3)


def state(url: str, space: str) -> Any:
    return json.loads(run("state", "show", space, "--timeout", "60s", "--endpoints", url))


def save(url: str, space: str, value: Any) -> None:
    run("space", "create", space, "--endpoints", url)
    with tempfile.NamedTemporaryFile(buffering=0) as file:
        file.write(json.dumps(value).encode())
        run("state", "set", space, file.name, "--endpoints", url)


def test_data_of_the_old_cluster_is_copied_to_the_recovered_one(games: LocalCluster) -> None:
    """ "Two clusters run": a partitioned node was recovered while the others kept accepting writes, and they now
    return."""
    old, new = games.node("n1").http, games.node("n3").http
    save(old, "room-17", {"gold": 17})
    assert state(new, "room-17") == {"gold": 17}  # a majority may be without n3
    games.stop(["n3"])
    save(old, "room-17", {"gold": 18})
    save(old, "room-18", {"gold": 5})
    games.stop()
    recover(games, "n3", "games-2")
    games.start(["n3"])
    games.wait_ready(node_ids=["n3"])
    assert state(new, "room-17") == {"gold": 17}
    save(new, "room-19", {"gold": 1})
    games.start(["n1", "n2"])
    until(lambda: games.running() == ["n3"], "the old nodes did not halt")
    known, nowhere = f'raft = "{games.node("n3").raft}"', 'raft = "127.0.0.1:1"'

    for node_id in ("n1", "n2"):
        edit(games, node_id, lambda text: text.replace(known, nowhere))
        Path(games.node(node_id).data, "halted").unlink()
    games.start(["n1", "n2"])
    games.wait_ready(node_ids=["n1", "n2"])
    backups = games.folder / "old"
    run("backup", "run", backups, "--prefix", "", "--endpoints", old)
    for room in ("room-17", "room-18"):
        run("backup", "restore", backups, room, "--space", f"{room}-old", "--endpoints", new)
    assert [state(new, name) for name in ("room-17", "room-17-old", "room-18-old")] == [
        {"gold": 17},
        {"gold": 18},
        {"gold": 5},
    ]
    save(new, "room-17", state(new, "room-17-old"))
    games.stop(["n1", "n2"])
    for node_id in ("n1", "n2"):
        node = games.node(node_id)
        shutil.rmtree(node.data)
        edit(games, node_id, lambda text: text.replace(nowhere, known))
        set_cluster(games, node_id, "games-2", "n3")
        games.start([node_id])
        places = ("--raft", node.raft, "--bulk", node.bulk, "--http", node.http)
        run("members", "add", node_id, *places, "--wait", 60, "--endpoints", new)
    games.wait_ready()
    assert state(old, "room-17") == {"gold": 18} and state(old, "room-19") == {"gold": 1}


def test_lost_writes_are_salvaged_from_a_copy_of_the_newest_node(games: LocalCluster, tmp_path: Path) -> None:
    """ "Machines came back with older disks": two nodes lost writes, and the third has them and refuses to follow."""
    first, last = games.node("n1"), games.node("n3")
    save(first.http, "room-17", {"gold": 17})
    games.stop()
    for node_id in ("n1", "n2"):
        shutil.copytree(games.node(node_id).data, tmp_path / node_id)
    games.start()
    games.wait_ready()
    save(first.http, "room-17", {"gold": 18})
    assert state(last.http, "room-17") == {"gold": 18}  # a majority may be without n3
    games.stop()
    for node_id in ("n1", "n2"):
        shutil.rmtree(games.node(node_id).data)
        shutil.move(tmp_path / node_id, games.node(node_id).data)
    games.start(["n1", "n2"])
    games.wait_ready(node_ids=["n1", "n2"])
    save(first.http, "room-18", {"gold": 5})
    games.start(["n3"])
    until(lambda: "members remove n3" in run("status", "--endpoints", first.http), "nobody says what to do")

    ports = free_ports(3)  # while n3 has its own
    run("members", "remove", "n3", "--endpoints", first.http)
    games.stop(["n3"])
    recover(games, "n3", "saved")
    settings, saved = games.folder / "n3" / "node.toml", f"http://127.0.0.1:{ports[0]}"
    text = settings.read_text()
    for address, port in zip((last.http, last.raft, last.bulk), ports, strict=True):  # that no client knows
        text = text.replace(f'{address.removeprefix("http://")}"', f'127.0.0.1:{port}"')
    settings.write_text(text)
    with subprocess.Popen([*COMMAND, "node", "--config", settings], stderr=subprocess.DEVNULL) as node:
        try:
            until(lambda: ready(ready_checks(saved)), "the copy does not serve")
            assert state(saved, "room-17") == {"gold": 18}
            run("send", "room-17", "--to", first.http, "--to-space", "room-17-old", "--endpoints", saved)
        finally:
            node.terminate()
    assert state(first.http, "room-17-old") == {"gold": 18}
    assert state(first.http, "room-17") == {"gold": 17} and state(first.http, "room-18") == {"gold": 5}

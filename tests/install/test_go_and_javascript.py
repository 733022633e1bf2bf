"""Installs the Go and JavaScript clients outside the checkout, and runs the manual's examples and boardgame.io."""

import json
import os
import re
import shutil
import subprocess
import sys
import tomllib
from contextlib import contextmanager
from datetime import UTC, datetime
from pathlib import Path

import pytest

from lastgood_server.tools.local import LocalCluster, free_ports
from lastgood_server.tools.local_config import HOST
from tests.go_toolchain import require_go
from tests.install.conftest import ROOT
from tests.system.contract_client import get_json
from tests.system.users import listens
from tests.waiting import PATIENT, until

pytestmark = [pytest.mark.slow, pytest.mark.cluster, pytest.mark.timeout(1800)]
HERE = Path(__file__).parent
MANUAL = (ROOT / "docs/clients.md").read_text(encoding="utf-8")
MANUAL_URL = "http://127.0.0.1:7801"
TYPESCRIPT = "typescript@7.1.2"


def needs(*programs: str):
    missing = [program for program in programs if shutil.which(program) is None]
    return pytest.mark.skipif(bool(missing), reason=f"not on the PATH: {', '.join(missing)}")


def run(*command) -> str:
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert result.returncode == 0, f"{command}\n{result.stdout}{result.stderr}"
    return result.stdout


def run_from_manual(start: str) -> str:
    (command,) = re.findall(f"`({start}[^`]*)`", MANUAL)
    return run(*command.replace("CHECKOUT", "../checkout").split())


def examples(language: str) -> str:
    return "".join(re.findall(f"```{language}\n(.*?)```", MANUAL, re.DOTALL))


def states(url: str, prefix: str = "") -> dict:
    page = get_json(f"{url}/v1/states?prefix={prefix}")
    rows = page["states"]
    while page["next"]:
        page = get_json(f"{url}/v1/states?prefix={prefix}&after={page['next']}")
        rows += page["states"]
    return {row["space"]: row["state"] for row in rows}


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    """Changes to an empty directory next to a copy of the examples."""
    shutil.copytree(ROOT / "examples", tmp_path / "checkout/examples", ignore=shutil.ignore_patterns("node_modules"))
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    for option, value in {"audit": "false", "ignore_scripts": "true", "prefer_offline": "true"}.items():
        monkeypatch.setenv(f"npm_config_{option}", value)


@pytest.fixture
def cluster(tmp_path, monkeypatch):
    with LocalCluster.create(tmp_path / "cluster", nodes=3, settings=PATIENT).up() as running:
        monkeypatch.setenv("LASTGOOD_ENDPOINTS", ",".join(running.endpoints))
        yield running


@pytest.fixture
def go():
    require_go()


def test_package_has_the_release_version_and_the_lock_file_names_no_registry():
    package = json.loads((ROOT / "examples/clients/package.json").read_text())
    assert package["version"] == tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"]
    locked = json.loads((ROOT / "examples/boardgame_io/package-lock.json").read_text())["packages"]
    assert {entry.get("resolved") for entry in locked.values()} == {None, "../clients"}


@needs("node", "npm")
@pytest.mark.parametrize("source", ["directory", "archive"])
def test_npm_package_runs_the_manual_and_passes_strict_type_checks(cluster, source):
    url = cluster.endpoints[0]
    Path("package.json").write_text("{}")
    if source == "directory":
        run_from_manual("npm install")
    else:
        run("npm", "install", "./" + run_from_manual("npm pack").strip())
        shutil.rmtree("../checkout")
    run("npm", "install", TYPESCRIPT)
    Path("manual.mts").write_text(examples("js").replace(MANUAL_URL, url))
    Path("typed.mts").write_text((HERE / "typed_client.mts").read_text().replace(MANUAL_URL, url))
    run("node_modules/.bin/tsc", "--strict", "--module", "nodenext", "manual.mts", "typed.mts")
    run("node", "manual.mjs")
    assert states(url) == {"bank": {"gold": 1}, "match:17": {"tick": 1}, "room-17": {"gold": 10, "status": "open"}}
    assert run("node", "typed.mjs") == "true false\nprecondition_required\n2 4 0 0.10\nnot_found 404\n"


def test_go_module_runs_the_manual(go, cluster, tmp_path, monkeypatch):
    url = cluster.endpoints[0]
    for name, players in {"room-empty": [], "room-busy": ["ann"]}.items():
        get_json(f"{url}/v1/spaces/{name}", {}, "PUT")
        get_json(f"{url}/v1/spaces/{name}/state", {"players": players}, "PUT")
    for name, value in {"GOPATH": tmp_path / "go", "GOPROXY": "off"}.items():
        monkeypatch.setenv(name, os.fspath(value))
    Path("main.go").write_text(f"""package main
    import ("context"; "errors"; "os"; "lastgood")
    {examples("go").replace(MANUAL_URL, url)}
    func main() {{
        if err := closeEmpty(context.Background(), &lastgood.Client{{Nodes: os.Args[1:]}}); err != nil {{ panic(err) }}
        if err := tick(context.Background(), &lastgood.Client{{Nodes: os.Args[1:]}}); err != nil {{ panic(err) }}
        if err := addCoin(context.Background()); err != nil {{ panic(err) }}
    }}""")
    run("go", "mod", "init", "example.com/game")
    run_from_manual("go mod edit")
    run("go", "mod", "tidy")
    run("go", "vet", ".", "lastgood")
    run_from_manual("go mod vendor")
    shutil.rmtree("../checkout")
    run("go", "run", ".", url)
    assert states(url) == {"match:17": {"Tick": 1}, "room-17": {"gold": 1}, "room-busy": {"players": ["ann"]}}


@contextmanager
def node_process(*arguments: str, **options):
    with subprocess.Popen(["node", *arguments], text=True, **options) as process:
        try:
            yield process
        finally:
            process.kill()


@contextmanager
def game_server(*node_options: str):
    (port,) = free_ports(1)
    with node_process(*node_options, "server.mjs", str(port)) as server:
        until(lambda: server.poll() is not None or listens(port), "the game server did not start")
        assert server.poll() is None
        yield f"http://{HOST}:{port}"
        assert server.poll() is None


@needs("node", "npm")
def test_boardgame_io_stores_every_move_across_a_leader_failure(cluster, monkeypatch):
    monkeypatch.chdir("../checkout/examples/boardgame_io")
    run("npm", "ci")
    run("node", shutil.copy(HERE / "boardgame_storage.mjs", "."))

    leader = until(cluster.leader, "no leader")
    url = next(node.http for node in cluster.nodes if node.id != leader)
    with game_server() as server, node_process("bots.mjs", server, "10", stdout=subprocess.PIPE) as bots:
        until(lambda: any(match["log"] for match in states(url, "match-").values()), "the bots made no move")
        cluster.kill(leader)
        results = [json.loads(line) for line in bots.communicate(timeout=300)[0].splitlines()]
        assert (bots.returncode, len(results)) == (0, 10)

        def is_finished(match):
            return "gameover" in match["state"]["ctx"] and "gameover" in match["lobby"]["metadata"]

        until(lambda: all(map(is_finished, states(url, "match-").values())), "the last moves were not stored")

    matches = states(url, "match-")
    with game_server() as server:
        lobby = {match["matchID"]: match for match in get_json(f"{server}/games/nim?isGameover=true")["matches"]}
    for result in results:
        actions = [entry["action"] for entry in matches[f"match-{result['matchID']}"]["log"]]
        assert [action["payload"]["args"][0] for action in actions if action["type"] == "MAKE_MOVE"] == result["moves"]
        assert lobby[result["matchID"]]["gameover"] == {"winner": result["winner"]}
        assert [player["name"] for player in lobby[result["matchID"]]["players"]] == ["bot 0", "bot 1"]


def stones_taken(match: dict) -> list[int]:
    return [entry["action"]["payload"]["args"][0] for entry in match["log"] if entry["action"]["type"] == "MAKE_MOVE"]


@needs("node", "npm")
def test_boardgame_io_matches_are_repaired_by_replaying_their_moves(cluster, monkeypatch):
    monkeypatch.chdir("../checkout/examples/boardgame_io")
    run("npm", "ci")
    preload = "--import", "./" + Path(shutil.copy(HERE / "boardgame_incident.mjs", ".")).name
    url = cluster.endpoints[0]
    faulty, last_turn = Path("faulty"), Path("last-turn")

    def repair(name, since, *options):
        arguments = "--prefix", "match-", "--since", since, "--ignore-deleted", "--run", "node repair.mjs", "--json"
        command = [Path(sys.executable).with_name("lastgood"), "repair", name, *arguments, *options]
        result = subprocess.run(command, stdout=subprocess.PIPE, check=False)
        report = json.loads(result.stdout)
        assert (result.returncode, report["warnings"]) == (int(bool(report["left"])), [])
        return report

    def play_to_the_end(server):
        results = map(json.loads, run("node", "bots.mjs", server, "3").splitlines())
        names = {f"match-{result['matchID']}" for result in results}

        def is_stored(match):
            return "gameover" in match["state"]["ctx"] and "gameover" in match["lobby"]["metadata"]

        until(lambda: all(is_stored(states(url)[name]) for name in names), "the last moves were not stored")
        return names

    def play_until(turn):
        last_turn.write_text(str(turn))
        until(lambda: [len(stones_taken(match)) for match in states(url).values()].count(turn) == 10, "the bots stall")

    last_turn.write_text("0")
    with (
        game_server(*preload) as server,
        node_process(*preload, "bots.mjs", server, "10", stdout=subprocess.PIPE) as bots,
    ):
        healthy_names = play_to_the_end(server)
        play_until(2)
        since = datetime.now(UTC).isoformat()
        report = repair("healthy", "lvc:0", "--dry-run")
        assert (report["seen"], report["changed"], report["left"]) == (13, [], {})

        faulty.touch()
        play_until(6)
        overlong_names = play_to_the_end(server)  # 40 moves each, which the correct rules do not allow
        faulty.unlink()
        damaged = states(url)
        live_names = damaged.keys() - healthy_names - overlong_names
        damaged_names = sorted(name for name in live_names if sum(stones_taken(damaged[name])[2:]) > 4)

        last_turn.write_text("12")  # the bots play during the repair, but cannot yet take all 40 stones
        report = repair("take", since)
        assert damaged_names and report["changed"] == damaged_names
        assert report["left"].keys() == overlong_names
        assert all("has become illegal" in reason for reason in report["left"].values())

        last_turn.write_text("40")
        results = [json.loads(line) for line in bots.communicate(timeout=300)[0].splitlines()]
        assert {f"match-{result['matchID']}" for result in results} == live_names
        until(lambda: all("gameover" in match["state"]["ctx"] for match in states(url, "match-").values()), "no end")

    matches = states(url, "match-")
    for result in results:
        moves = stones_taken(matches[f"match-{result['matchID']}"])
        assert (moves, sum(moves), result["winner"]) == (result["moves"], 40, str((len(moves) - 1) % 2))
    for name in healthy_names | overlong_names:
        assert (matches[name]["state"], matches[name]["log"]) == (damaged[name]["state"], damaged[name]["log"])

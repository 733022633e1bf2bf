"""A killed cluster of any release replays its log under the rules of that release, and then serves."""

import shutil
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

import pytest

from lastgood_server.cluster.system import real_system
from lastgood_server.node.checkpoint.recovery import CHECKPOINT_DIRECTORY, read_header
from lastgood_server.node.checkpoint.rows import TABLES
from lastgood_server.node.checkpoint.store import CheckpointStore
from lastgood_server.node.log.levels import LEVEL, SERVING_LEVEL
from lastgood_server.tools.cli.nodes.recover_storage import inspect_survivor
from lastgood_server.tools.local import LocalCluster
from lastgood_server.tools.probe import check_details, ready, ready_checks
from tests.compat.record_killed import describe, requester
from tests.compat.releases import LAST, RECORDS, VERSIONS
from tests.compat.stored import node_command_at, read_facts, unpacked
from tests.system.contract_client import get_json
from tests.system.recovering import set_cluster
from tests.system.users import User
from tests.tiers import slow_except
from tests.waiting import until

pytestmark = pytest.mark.cluster
FILE: Final = "killed.tar.xz"
REPLAYED_ENTRIES_MIN: Final = 50
# Makes the nodes that have a file `bug` halt at the deletion of `fork-4`, which is in the last round of the log.
BUG: Final = """
import os, sys
from lastgood_server.node.writes.catalogue import Catalogue
def delete_space(self, operation, position, original=Catalogue.delete_space):
    if operation.space == "fork-4" and os.path.exists(os.path.join(os.path.dirname(sys.argv[-1]), "bug")):
        raise KeyError(operation.space)
    return original(self, operation, position)
Catalogue.delete_space = delete_space
"""


@contextmanager
def killed_cluster(release: str, folder: Path, prelude: str = "") -> Iterator[tuple[LocalCluster, dict[str, Any]]]:
    """Yields the stopped cluster, whose clocks continue from the kill, and the state that its release reported."""
    facts = read_facts(RECORDS[release], FILE)
    *_, program = node_command_at(facts["killed_at"] + 60)
    with unpacked(RECORDS[release] / FILE, folder, command=(sys.executable, "-c", prelude + program)) as cluster:
        yield cluster, facts["state"]


def restrict(actual: Any, recorded: Any) -> Any:
    """Returns `actual` without the members that later releases have added."""
    if isinstance(actual, dict) and isinstance(recorded, dict):
        return {name: restrict(actual[name], recorded[name]) for name in recorded.keys() & actual.keys()}
    if isinstance(actual, list) and isinstance(recorded, list) and len(actual) == len(recorded):
        return list(map(restrict, actual, recorded, strict=True))
    return actual


def assert_state(url: str, recorded: dict[str, Any]) -> None:
    actual = describe(url)
    assert actual["spaces"].keys() == recorded["spaces"].keys()
    for name, space in recorded["spaces"].items():
        assert restrict(actual["spaces"][name], space) == space, name
    assert restrict(actual, recorded) == recorded


def level_of(url: str) -> int:
    return get_json(f"{url}/v1/cluster")["cluster_version"]


@pytest.mark.parametrize("release", VERSIONS)
def test_record_has_many_entries_after_its_checkpoint(release: str, tmp_path: Path) -> None:
    with killed_cluster(release, tmp_path) as (cluster, _):
        directory = cluster.node("n1").data
    store = CheckpointStore(f"{directory}/{CHECKPOINT_DIRECTORY}", TABLES)
    checkpoint_index = read_header(store).index
    store.close()
    assert inspect_survivor(real_system(), directory).last_index - checkpoint_index >= REPLAYED_ENTRIES_MIN


@pytest.mark.parametrize("release", slow_except(["0.3.0", LAST], VERSIONS))
def test_two_nodes_replay_and_serve_before_the_third_returns(release: str, tmp_path: Path) -> None:
    with killed_cluster(release, tmp_path) as (cluster, state):
        first, second, third = cluster.endpoints
        cluster.start(["n1", "n2"])
        cluster.wait_ready(timeout_s=60, node_ids=["n1", "n2"])
        assert level_of(first) >= SERVING_LEVEL
        assert_state(first, state)
        assert_state(second, state)

        cluster.start()
        cluster.wait_ready(timeout_s=60)
        until(lambda: level_of(third) == LEVEL, "the level was not raised")
        assert_state(third, state)

        (update,) = [each for each in state["updates"] if each["state"] == "open"]
        requester(third)("POST", f"updates/{update['id']}/abort", {})
        assert describe(first)["spaces"]["room-0"]["sha256"] != state["spaces"]["room-0"]["sha256"]
        assert describe(first) == describe(second) == describe(third)


@pytest.mark.parametrize("release", slow_except(["0.1.0"], VERSIONS))
def test_one_node_is_recovered(release: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def contents(state: dict[str, Any]) -> dict[str, Any]:
        return {
            name: (space["sha256"], [(each["id"], each["sha256"]) for each in space["snapshots"]])
            for name, space in state["spaces"].items()
        }

    with killed_cluster(release, tmp_path) as (cluster, state):
        last_indexes = {}
        for node in cluster.nodes:
            copy = shutil.copytree(node.data, tmp_path / node.id)
            last_indexes[node.id] = inspect_survivor(real_system(), str(copy)).last_index
        survivor = cluster.node(max(last_indexes, key=last_indexes.__getitem__))
        # The command must continue from the kill too, or the deadline of the open update would have passed.
        recovered_at_ms = round((read_facts(RECORDS[release], FILE)["killed_at"] + 60) * 1_000)
        monkeypatch.setattr("lastgood_server.cluster.system.wall_ms", lambda: recovered_at_ms)
        output = User(cluster, tmp_path).run("recover", survivor.data, "--as", "second", "--yes")
        assert not any(f"level_max = {level} " in output.replace(".", " ") for level in range(SERVING_LEVEL))
        set_cluster(cluster, survivor.id, "second")
        cluster.start([survivor.id])
        cluster.wait_ready(timeout_s=60, node_ids=[survivor.id])
        assert contents(describe(survivor.http)) == contents(state)
        requester(survivor.http)("PUT", "spaces/user:42/state?create=true", {"gold": 1})


@pytest.mark.slow
@pytest.mark.parametrize("release", ["0.1.0", "0.4.0", "0.11.0"])
@pytest.mark.parametrize("halting_ids", [("n1", "n2", "n3"), ("n2", "n3")], ids=["skip", "copy"])
def test_entry_of_an_old_level_is_skipped(release: str, halting_ids: tuple[str, ...], tmp_path: Path) -> None:
    """If a node has applied the entry, the others copy its state, which is still below the serving level."""
    with killed_cluster(release, tmp_path, BUG) as (cluster, state):
        for node_id in halting_ids:
            (cluster.folder / node_id / "bug").touch()

        def have_halted() -> bool:
            cluster.start()  # A node exits when it halts, and then starts in the halted state.
            return all("halted" in check_details(cluster.node(node_id).http) for node_id in halting_ids)

        until(have_halted, "the nodes have not halted", timeout_s=120)
        entry = check_details(cluster.node("n3").http)["halted"].partition("entry ")[2].split()[0].strip(",.:;")
        is_copied = "n1" not in halting_ids
        # The entry had been acknowledged before the kill, so a skip must accept its loss on each node.
        options = ["--copy"] if is_copied else [f"--without={node_id}" for node_id in halting_ids]
        User(cluster, tmp_path).run("skip", entry, *options, "--timeout", "2m")
        for url in cluster.endpoints:
            until(lambda url=url: ready(ready_checks(url)), f"{url} is not ready", timeout_s=120)
            assert level_of(url) >= SERVING_LEVEL
            spaces = describe(url)["spaces"]
            assert spaces.keys() - state["spaces"].keys() == (set() if is_copied else {"fork-4"})
            assert spaces["room-0"]["sha256"] == state["spaces"]["room-0"]["sha256"]

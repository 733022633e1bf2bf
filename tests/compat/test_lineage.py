"""Hosts and back ends of the latest release and of this code take turns on the same states."""

import os
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

import pytest

import lastgood.sync
from lastgood import hotswap, testing
from tests.compat.releases import LAST, environ_of

pytestmark = pytest.mark.cluster
RULES = "import lastgood.hotswap\ndef new_state(): return {'gold': 5}\ndef tick(state): pass\n"
MIGRATE = "def migrate(old, from_version): return {'gold': old['gold'] * 100}\n"
STEPS = """
def to_cents(state): return state | {"gold": state["gold"] * 100}
def add_rank(state): return state | {"rank": 0}
MIGRATIONS = lastgood.hotswap.Migrations([%s])
"""
RELEASED_PROGRAM = """
import sys, lastgood.sync
from lastgood import hotswap
endpoint, *actions = sys.argv[1:]
with lastgood.sync.connect(endpoint) as store:
    for role, name, path in map(str.split, actions):
        room, code = store.space(name, create=True), hotswap.load(path)
        if role == "host":
            with hotswap.ThreadHost(code, room=room) as host:
                assert host.health.warning is None
                host.state["gold"] += 1
        elif role == "tag":
            room.change(lambda state: state.update(tags={1}))
        else:
            room.change(lambda state: code.module.MIGRATIONS.apply(state).update(gold=state["gold"] + 1))
"""


@dataclass
class Farm:
    gold: int
    migrations_applied: int | None = None


def test_each_migration_runs_once_across_releases(lastgood_cluster: testing.TestCluster, tmp_path: Path) -> None:
    endpoint = lastgood_cluster.endpoints[0]
    sources = {"v1": "", "v2": MIGRATE, "v3": MIGRATE, "v4": MIGRATE, "cents": STEPS % "to_cents"}
    sources |= {"merged": STEPS % "add_rank, to_cents", "rank": STEPS % "to_cents, add_rank"}
    for version, source in sources.items():
        (tmp_path / f"{version}.py").write_text(f"VERSION = {version!r}\n{RULES}{source}")
    (tmp_path / "v1_amended.py").write_text(f"VERSION = 'v1'\n{RULES}{MIGRATE}")
    cents, merged = (hotswap.load(tmp_path / f"{name}.py").module.MIGRATIONS for name in ("cents", "merged"))

    def run_release(*actions: str) -> None:
        command = [sys.executable, "-c", RELEASED_PROGRAM, endpoint, *actions]
        subprocess.run(command, env=os.environ | environ_of(LAST), cwd=tmp_path, check=True)

    def host(name: str, version: str) -> int:
        with hotswap.ThreadHost(hotswap.load(tmp_path / f"{version}.py"), room=store.space(name, create=True)) as host:
            return host.state["gold"]

    def apply_to_each(farms: list[Farm]) -> None:
        for farm in farms:
            cents.apply(farm)

    with lastgood.sync.connect(endpoint) as store:
        # A restart under the same `VERSION` does not migrate.
        run_release("host old v1.py", "host old v2.py", "host amended v1.py", "host amended v1_amended.py")
        assert (host("old", "v3"), host("amended", "v3")) == (601, 700)
        assert [host("new", version) for version in ("v1", "v2", "v3")] == [5, 500, 500]
        host("hosted", "cents")
        store.put("plain", {"gold": 5, "migrations_applied": 0})
        store.change("plain", cents.apply)
        store.put("plain", store.get("plain"))
        store.change(["typed-1", "typed-2"], apply_to_each, Farm, default=Farm(5, 1), create=True)
        counted = ["hosted", "plain", "typed-1", "typed-2"]

        store.change("tagged", cents.apply, Farm, default=Farm(5, 1), create=True)

        def assert_merge_is_refused(names: list[str]) -> None:
            for name in names:
                with pytest.raises(lastgood.Incompatible, match="was to_cents"):
                    store.change(name, merged.apply)

        assert_merge_is_refused([*counted, "tagged"])
        changes = [f"change {name} cents.py" for name in counted]
        run_release("host new v3.py", "host new v2.py", "tag tagged cents.py", *changes)
        assert host("new", "v4") == 502
        assert store.get("tagged")["tags"] == {1}
        assert_merge_is_refused(["hosted", "plain"])  # the release does not see the record of a class without a host

        run_release(*(f"host {name} cents.py" for name in counted[:2]), *(f"change {name} rank.py" for name in counted))
        assert [host(name, "rank") for name in counted] == [8, 503, 7, 7]

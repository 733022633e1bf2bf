"""States saved by released hot-swap hosts load with the same values as under release 0.6.0."""

import json
import os
import subprocess
import sys
from itertools import product
from pathlib import Path
from typing import Any, Final

import pytest

from lastgood import testing
from tests.compat.releases import environ_of

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

RULES: Final = """
import dataclasses, lastgood
KIND, NUMBER = {kind!r}, {number}
if KIND != "unnamed":
    VERSION = f"v{{NUMBER}}"
FIELDS = dict(gold=17 if NUMBER == 1 else 1700) | (dict(rank=0) if KIND == "more-fields" and NUMBER > 1 else dict())
Game = dataclasses.make_dataclass("Game", [(name, int, value) for name, value in FIELDS.items()])
CODEC = lastgood.StructCodec(Game, version=min(NUMBER, 2)) if KIND.endswith("fields") else None
def new_state(): return (Game if CODEC else dict)(**FIELDS)
def tick(state): (vars(state) if CODEC else state)["gold"] += 1
"""
MIGRATE: Final = """
def migrate(old, from_version):
    gold = old.gold if CODEC else old["gold"]
    return (Game if CODEC else dict)(gold=gold * (100 if from_version == "v1" or KIND == "unnamed" else 1))
"""
# Starts each room with the first of its files, swaps to the others, and prints the resulting states.
PROGRAM: Final = """
import asyncio, json, sys, lastgood
from lastgood import hotswap
assert (".whl" in lastgood.__file__) == (sys.argv[2] == "release")

async def play(store, name, paths):
    room, limits = await store.space(name, create=True), hotswap.Limits(1, 60, 60, 60, 60, 60)
    async with hotswap.Host(hotswap.load(paths[0]), room=room, limits=limits) as host:
        for path in paths[1:]:
            swapping = asyncio.ensure_future(host.swap(path))
            while host.phase.value != "probation" and not swapping.done():
                await asyncio.sleep(0.001)
            await host.tick()
            assert (await swapping).live, swapping.result()
        await host.tick()
    return await room.load()

async def main():
    async with lastgood.connect(sys.argv[1]) as store:
        print(json.dumps([await play(store, name, paths) for name, paths in json.load(sys.stdin)]))

asyncio.run(main())
"""
HISTORIES: Final = ["1", "2", "12", "121", "21", "123"]


@pytest.mark.parametrize("kind", ["plain", "unnamed", "same-fields", "more-fields"])
@pytest.mark.parametrize("release", ["0.5.0", "0.6.0"])
def test_states_of_a_release_start_with_the_same_values(
    lastgood_cluster: testing.TestCluster, tmp_path: Path, release: str, kind: str
) -> None:
    paths = {number: tmp_path / f"rules_{number}.py" for number in "123"}
    for number, path in paths.items():
        path.write_text(RULES.format(kind=kind, number=number) + MIGRATE * (number != "1"))

    def play(library: str | None, twin: str, versions: list[str]) -> list[Any]:
        rooms = [(f"{twin}-{release}-{kind}-{at}", [str(paths[n]) for n in each]) for at, each in enumerate(versions)]
        endpoints = ",".join(lastgood_cluster.endpoints)
        command = [sys.executable, "-P", "-c", PROGRAM, endpoints, "release" if library else "current"]
        environ = os.environ | (environ_of(library) if library else {})
        done = subprocess.run(command, input=json.dumps(rooms), env=environ, capture_output=True, text=True)
        assert done.returncode == 0, done.stderr
        return json.loads(done.stdout)

    cases = list(product(HISTORIES, "123"))
    histories, starts = map(list, zip(*cases, strict=True))
    assert play(release, "expected", histories) == play(release, "actual", histories)
    expected, actual = play("0.6.0", "expected", starts), play(None, "actual", starts)
    assert dict(zip(cases, actual, strict=True)) == dict(zip(cases, expected, strict=True))

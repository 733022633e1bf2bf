"""Rooms that the hosts of 0.5.0 and 0.6.0 saved after swaps load with the same values as under release 0.6.0.

Each row of `swapped.json.xz` has the `kind` of RULES, the versions that had run (`history`), the `stored` bytes, the
version that starts next, and the state that 0.6.0 had after one tick of that version.
"""

import base64
import json
import lzma
import subprocess
import sys
from pathlib import Path
from typing import Final

import pytest

import lastgood.sync
from lastgood import testing
from tests.compat.releases import RECORDS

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
# A version without a name is named after the number of loads in its process, so each kind needs a new process.
PROGRAM: Final = """
import json, sys, lastgood.sync
from lastgood import hotswap
with lastgood.sync.connect(sys.argv[1]) as store:
    for name, path in json.load(sys.stdin):
        with hotswap.ThreadHost(hotswap.load(path), room=store.space(name)) as host:
            host.tick()
"""


@pytest.mark.parametrize("kind", ["plain", "unnamed", "same-fields", "more-fields"])
@pytest.mark.parametrize("release", ["0.5.0", "0.6.0"])
def test_states_of_a_release_start_with_the_same_values(
    lastgood_cluster: testing.TestCluster, tmp_path: Path, release: str, kind: str
) -> None:
    rows = json.loads(lzma.decompress((RECORDS[release] / "swapped.json.xz").read_bytes()))
    rooms = {f"swapped-{release}-{kind}-{row['history']}-{row['start']}": row for row in rows if row["kind"] == kind}
    assert rooms
    for number in "123":
        rules = RULES.format(kind=kind, number=number) + MIGRATE * (number != "1")
        (tmp_path / f"rules_{number}.py").write_text(rules)
    with lastgood.sync.connect(lastgood_cluster.endpoints) as store:
        for name, row in rooms.items():
            store.space(name, create=True).write(0, base64.b64decode(row["stored"]))
        starts = [(name, str(tmp_path / f"rules_{row['start']}.py")) for name, row in rooms.items()]
        command = [sys.executable, "-P", "-c", PROGRAM, ",".join(lastgood_cluster.endpoints)]
        subprocess.run(command, input=json.dumps(starts), text=True, check=True)
        assert {name: store.get(name) for name in rooms} == {name: row["expected"] for name, row in rooms.items()}

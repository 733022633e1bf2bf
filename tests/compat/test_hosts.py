"""Released and current hot-swap hosts and clients can use each other's saved rooms."""

import os
import subprocess
import sys
from pathlib import Path
from typing import Final

import pytest

import lastgood
from lastgood import hotswap, testing
from tests.compat.record_files import MIGRATE, RULES
from tests.compat.releases import LAST, environ_of

pytestmark = pytest.mark.cluster

PROGRAM: Final = """
import sys, lastgood.sync
from lastgood import hotswap
assert ".whl" in lastgood.__file__
with lastgood.sync.connect(sys.argv[1]) as store:
    room = store.space(sys.argv[2])
    print(room.load()["gold"])
    with hotswap.ThreadHost(hotswap.load(sys.argv[3]), room=room) as host:
        host.tick()
"""


@pytest.mark.slow
@pytest.mark.parametrize("length", [10, 3_900, 50_000])
@pytest.mark.parametrize("typed", [True, False])
def test_released_and_current_hosts_continue_each_others_state(
    lastgood_cluster: testing.TestCluster, lastgood_space: lastgood.sync.Space, tmp_path: Path, typed: bool, length: int
) -> None:
    one, two, gold = tmp_path / "one.py", tmp_path / "two.py", 17
    one.write_text(RULES.format(version=1, typed=typed, length=length))
    two.write_text(RULES.format(version=2, typed=typed, length=length) + MIGRATE)

    def play(rules: Path) -> None:
        with hotswap.ThreadHost(hotswap.load(rules), room=lastgood_space) as host:
            host.tick()

    for rules in (one, two):
        play(rules)
        gold = gold * (100 if rules == two else 1) + 1
        command = [sys.executable, "-P", "-c", PROGRAM, ",".join(lastgood_cluster.endpoints), lastgood_space.name]
        environ = os.environ | environ_of(LAST)
        done = subprocess.run([*command, rules], env=environ, capture_output=True, text=True, timeout=60)
        assert (done.returncode, done.stdout) == (0, f"{gold}\n"), done.stderr
        gold += 1
        assert lastgood_space.load() == {"gold": gold, "chat": "x" * length}

"""Rot in what real nodes keep beside pages: segments of the journal and of the undo log, of a running and a killed one.

Nothing wrong is ever answered, and the node has it whole again by itself: the journal is cut behind the damage, a state
is fetched in place of an undo log that can't be read.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path

import pytest
from click.testing import CliRunner

from lastgood_server.chaos.damage.bench import Bench
from lastgood_server.tools.cli.main import cli
from tests.waiting import until

pytestmark = pytest.mark.cluster
NODE = "n2"  # follows: a leader that loses its state first hands over


@pytest.fixture(scope="module")
def bench(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Bench]:
    made = Bench(tmp_path_factory.mktemp("rot"), seed=5)
    try:
        made.store.move_leader("n1")
        made.write(30)
        yield made
    finally:
        made.close()


def verify(bench: Bench) -> tuple[int, dict]:
    done = CliRunner().invoke(cli, ["verify", "--endpoints", bench.cluster.node(NODE).http, "--json"])
    return done.exit_code, json.loads(done.stdout)


def segments(bench: Bench, log: str) -> list[Path]:
    return sorted((bench.data(NODE) / log).glob("*.seg"))


def rot(path: Path) -> None:
    """A bit in the middle of each half kibibyte that holds anything."""
    content = bytearray(path.read_bytes())
    for at in range(4096, len(content) - 512, 512):
        if any(content[at : at + 512]):
            content[at + 256] ^= 4
    with path.open("r+b") as file:
        file.write(content)


def test_a_closed_journal_segment_of_a_running_node(bench: Bench) -> None:
    bench.write(20)
    closed = segments(bench, "journal")[0]
    rot(closed)
    code, report = verify(bench)
    (node,) = report["nodes"]
    assert code == 1 and closed.name in " ".join(node["damages"])
    until(lambda: not closed.exists())
    until(lambda: verify(bench)[0] == 0)
    bench.write(5)
    bench.check_answers(NODE)


def test_undo_segments_of_a_running_node(bench: Bench) -> None:
    """A read of the past comes upon it: it is refused by name, and answered when another node's state has come."""
    bench.write(20)
    begun = bench.log_bytes(NODE)
    for segment in segments(bench, "undo"):
        rot(segment)
    bench.check_answers(NODE)  # states of the window among them
    said = bench.said(NODE, begun)
    assert '"read.damaged"' in said and '"undo.rotten"' in said and '"state.fetched"' in said
    assert verify(bench)[0] == 0
    bench.write(5)
    bench.check_answers(NODE)


def test_undo_segments_of_a_killed_node(bench: Bench) -> None:
    """Nobody reads the past: the scrub comes upon it."""
    bench.write(20)
    bench.cluster.kill(NODE)
    begun = bench.log_bytes(NODE)
    for segment in segments(bench, "undo"):
        rot(segment)
    bench.cluster.start([NODE])
    bench.cluster.wait_ready(timeout_s=60)
    verify(bench)
    until(lambda: '"state.fetched"' in bench.said(NODE, begun))
    until(lambda: verify(bench)[0] == 0)
    bench.check_answers(NODE)

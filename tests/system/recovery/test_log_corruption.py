"""Corrupt journal and undo log segments on running and killed nodes.

The node never returns wrong data, and it recovers automatically: it discards the journal up to the end of the damage,
and replaces an unreadable undo log through a snapshot transfer.
"""

import json
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import pytest
from click.testing import CliRunner

from lastgood_server.chaos.damage.bench import DamageBench
from lastgood_server.tools.cli.main import cli
from tests.system.users import make_leader, metric
from tests.waiting import until

pytestmark = pytest.mark.cluster
NODE = "n2"  # follows: a leader that loses its state first hands over


@pytest.fixture(scope="module")
def bench(tmp_path_factory: pytest.TempPathFactory) -> Iterator[DamageBench]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("LASTGOOD_SCRUB_BYTES_PER_S", "0")  # only on request: each test decides who finds the damage
        with closing(DamageBench(tmp_path_factory.mktemp("rot"), seed=5)) as made:
            make_leader(made.store, "n1")
            made.write(30)
            yield made


def verify(bench: DamageBench) -> tuple[int, dict]:
    done = CliRunner().invoke(cli, ["verify", "--endpoints", bench.cluster.node(NODE).http, "--json"])
    return done.exit_code, json.loads(done.stdout)


def segments(bench: DamageBench, log: str) -> list[Path]:
    return sorted((bench.data_directory(NODE) / log).glob("*.seg"))


@contextmanager
def at_rest(bench: DamageBench) -> Iterator[None]:
    """Pauses the node after its next checkpoint. A running one writes to its segments, and deletes old ones."""
    index = bench.store.cluster().commit_index
    until(lambda: metric(bench.cluster.node(NODE).http, "checkpoint_index") >= index)
    bench.cluster.pause(NODE)
    try:
        threads = Path(f"/proc/{bench.cluster.pid_of(NODE)}/task")
        until(lambda: all(") T " in (thread / "stat").read_text() for thread in threads.iterdir()))
        yield
    finally:
        bench.cluster.resume(NODE)


def rot(path: Path) -> None:
    """A bit in the middle of each half kibibyte that holds anything."""
    content = bytearray(path.read_bytes())
    for at in range(4096, len(content) - 512, 512):
        if any(content[at : at + 512]):
            content[at + 256] ^= 4
    with path.open("r+b") as file:
        file.write(content)


def test_corrupt_closed_journal_segment_is_reported_and_discarded(bench: DamageBench) -> None:
    bench.write(20)
    with at_rest(bench):
        closed = segments(bench, "journal")[2]  # older ones may be about to go
        rot(closed)
    code, report = verify(bench)
    (node,) = report["nodes"]
    assert code == 1 and closed.name in " ".join(node["damages"])
    until(lambda: not closed.exists())
    until(lambda: verify(bench)[0] == 0)
    bench.write(5)
    bench.check_reads(NODE)


def test_corrupt_undo_log_found_by_a_read_is_replaced(bench: DamageBench) -> None:
    """The read fails with a specific error, and succeeds once the node has received the state of a peer."""
    bench.write(20)
    begun = bench.log_bytes(NODE)
    with at_rest(bench):
        for segment in segments(bench, "undo"):
            rot(segment)
    bench.check_reads(NODE)  # states of the window among them
    until(lambda: '"state.fetched"' in bench.read_log(NODE, begun))
    said = bench.read_log(NODE, begun)
    assert '"read.damaged"' in said and '"undo.rotten"' in said
    until(lambda: verify(bench)[0] == 0)
    bench.write(5)
    bench.check_reads(NODE)


def test_corrupt_undo_log_found_by_the_scrubber_is_replaced(bench: DamageBench) -> None:
    bench.write(20)
    with at_rest(bench):
        bench.cluster.kill(NODE)
    begun = bench.log_bytes(NODE)
    for segment in segments(bench, "undo"):
        rot(segment)
    bench.cluster.start([NODE])
    bench.cluster.wait_ready(timeout_s=60)
    verify(bench)
    until(lambda: '"state.fetched"' in bench.read_log(NODE, begun))
    until(lambda: verify(bench)[0] == 0)
    bench.check_reads(NODE)

"""The format of requests for history stays readable for members of other releases."""

from pathlib import Path

import msgspec
import zstandard

from lastgood_server.cluster.archive import messages
from lastgood_server.node.archive.blocks import EncodedBlock
from lastgood_server.node.archive.deploys import Program
from lastgood_server.node.archive.gaps import Gap
from lastgood_server.node.archive.run_copy import RunBatch
from lastgood_server.node.archive.sample_copy import SampleOffer
from lastgood_server.node.archive.step import AuthorSummary, ReverseDelta
from lastgood_server.node.archive.store import VersionInterval
from lastgood_server.node.archive.worker import Coverage
from lastgood_server.node.log.results import VersionRow

GOLDEN = Path(__file__).parents[3] / "golden" / "history-messages.bin"
GAPS = [Gap(7, 2, 9, 1_000, 2_000)]
PARCEL = RunBatch(
    [(EncodedBlock(b"h", b"i", b"r", b"m"), [(7, 2, 1_000, 5, 0, 15, 1, 99, b"facts", 4)])], [(7, 9, 1_500)]
)
EXCHANGES = [
    (messages.GetCoverage(7, 2, 9), Coverage([(3, 5)], True, 1, copy_age_s=2.5)),
    (messages.GetAuthors(7, 2, 9), {4: AuthorSummary(7, 3, 9, 1_000, 2_000)}),
    (messages.GetVersions(7, 9, 2, -1), [VersionRow(9, 1, "write", "tx", 5, 10, 2_000, author=4)]),
    (messages.GetSteps(7, 9, -1, 16), [ReverseDelta(9, 2_000, "tx", 8, 3, [(0, b"old")], 4)]),
    (messages.GetRuns(50, GAPS, 0, 3_000), (PARCEL, True)),
    (
        messages.GetSamples(50, GAPS, 0, True),
        [(SampleOffer(VersionInterval(8, 1, 2), 0, True, [(b"body", b"sums")]), True), (None, False)],
    ),
    (messages.GetSample(7, 8), messages.SampleMetadata(1, 300_000, 77, [0])),
    (messages.GetPages(7, 8, 0, [b"d" * 16]), {0: b"page"}),
    (messages.GetPrograms(), [Program("game 1.1", 1_000, 2_000, 500)]),
]


def encoded_exchanges() -> bytes:
    """Compressed bytes depend on the library's version, so the responses are included before compression."""
    return b"".join(
        msgspec.msgpack.encode(messages.ReadHistory(version=messages.VERSION, query=query))
        + zstandard.decompress(messages.encode(response))
        for query, response in EXCHANGES
    )


def test_messages_match_the_golden_file():
    assert encoded_exchanges() == GOLDEN.read_bytes()
    for query, response in EXCHANGES:
        assert messages.decode(query, messages.encode(response)) == response

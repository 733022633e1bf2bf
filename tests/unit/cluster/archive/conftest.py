import pytest

from lastgood_server.cluster.archive import recorder
from lastgood_server.node.archive import drafts, records, run_lookup
from lastgood_server.node.undo import record
from tests.unit.cluster.archive.members import Members


@pytest.fixture
def cluster_of(tmp_path, monkeypatch):
    """Makes `Members`, and closes their archives after the test."""
    # The clock stands still while a read waits for its turn.
    monkeypatch.setattr(recorder, "EARLY_PERIOD_BURST", 10_000)
    made = []

    def make(sizes, **options):
        made.append(Members(tmp_path, sizes, **options))
        return made[-1]

    yield make
    for members in made:
        members.close()


@pytest.fixture
def small_samples(monkeypatch):
    """Makes the archive sample spaces of a few pages, so that tests of samples need no states above 384 KiB."""
    for module in (record, records, drafts, run_lookup):
        monkeypatch.setattr(module, "MEDIUM_BYTES", record.SMALL_STATE_BYTES_MAX + 1)

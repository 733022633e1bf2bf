import pytest

from lastgood_server.cluster.storage import recorder
from tests.unit.cluster.history.members import Members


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

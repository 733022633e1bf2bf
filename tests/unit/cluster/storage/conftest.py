import pytest

from lastgood_server.node.archive import drafts, records, run_lookup
from lastgood_server.node.undo import record


@pytest.fixture
def small_samples(monkeypatch):
    """Makes the archive sample spaces of a few pages, so that tests of samples need no states above 384 KiB."""
    for module in (record, records, drafts, run_lookup):
        monkeypatch.setattr(module, "MEDIUM_BYTES", record.SMALL_STATE_BYTES_MAX + 1)

import builtins
import threading
from collections.abc import Iterator

import pytest

from tests.unit.sdk.hotswap.plugins import Gate


@pytest.fixture
def gate() -> Iterator[Gate]:
    """What hanging plugins wait for, as `builtins.lastgood_test_gate`; opened at the end, so that no thread is left."""
    before = set(threading.enumerate())
    event = builtins.lastgood_test_gate = Gate()  # type: ignore[attr-defined]
    yield event
    event.set()
    for thread in set(threading.enumerate()) - before:
        thread.join(60)
        assert not thread.is_alive()
    del builtins.lastgood_test_gate  # type: ignore[attr-defined]

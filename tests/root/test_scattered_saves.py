"""The bytes that a node writes to its disk depend on the saves, and not on the size of its heap."""

from collections.abc import Callable

import pytest

pytestmark = pytest.mark.slow


def test_save_writes_little_after_a_transfer_a_restart_and_a_rollback(inside: Callable[..., None]) -> None:
    inside("tests.root.scattered_saves", "8000", "disks")

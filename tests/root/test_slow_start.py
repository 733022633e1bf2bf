"""A node whose volume stalls during its start waits, logs what it waits for, and keeps its state."""

from pathlib import Path

import pytest

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("seed", [1, 2])
def test_stalled_start_sets_nothing_aside(seed, inside):
    if not Path("/dev/fuse").exists():
        pytest.skip("/dev/fuse is missing")
    inside("tests.root.slow_start", str(seed), "disks")

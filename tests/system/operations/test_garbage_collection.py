"""A node runs the garbage collector for young objects on a timer."""

import pytest

from tests.waiting import until

pytestmark = pytest.mark.cluster

NOTES_COLLECTIONS = """
import gc
def note(phase, facts):
    if phase == "stop" and facts["generation"] == 1:
        with open({file!r}, "a") as file:
            file.write(".")
gc.callbacks.append(note)
"""


def test_idle_node_collects_garbage(started, python_with, tmp_path):
    noted = tmp_path / "collections"
    noted.touch()
    started(env=python_with(NOTES_COLLECTIONS.format(file=str(noted))))
    at_start = noted.stat().st_size
    until(lambda: noted.stat().st_size >= at_start + 3, "the node collects nothing", timeout_s=30)

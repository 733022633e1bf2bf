"""The search for planted bugs distinguishes a detection from a plant that no longer matches the product."""

import pytest

from lastgood_server.chaos.sim.cluster import hunt
from lastgood_server.chaos.sim.cluster.run import Verdict


@pytest.mark.parametrize(
    ("rule", "text", "is_detection"),
    [
        ("10 halt", "n1 halted: AttributeError: 'Heap' object has no attribute 'flags' (plants_storage.py:9)", False),
        ("unhandled", "n1: TypeError: careless() takes 1 positional argument but 2 were given (freeze.py:9)", False),
        ("2 equal roots", "n1 recovered a space that it cannot load: TypeError('missing argument')", False),
        ("simulator", "KeyError('n4') (world.py:9)", False),
        ("10 halt", "n1 halted: AssertionError: the slot is free (heap.py:9)", True),
    ],
)
def test_error_of_an_outdated_plant_is_not_a_detection(monkeypatch, rule, text, is_detection):
    monkeypatch.setattr(hunt, "run_job", lambda job: Verdict(job.seed, [(0.0, rule, text)], {}, 0.0, ""))
    outcome = hunt.search_for_plant(hunt.PlantSearch("no-barrier", 0, 3))
    assert outcome == ((1, rule) if is_detection else (None, f"broken: {text}"))

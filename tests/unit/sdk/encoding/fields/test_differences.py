"""Skipping equal containers saves work, and changes no result of a field diff."""

import copy
import random
import tracemalloc
from datetime import UTC, datetime
from decimal import Decimal

import pytest

from lastgood.encoding.exact import parse_number
from lastgood.encoding.fields import differences
from lastgood.encoding.fields.differences import diff_fields

# The values of each group are equal according to `==`, or are written alike.
LOOKALIKES = [
    [1, 1.0, True, Decimal(1), parse_number("1.00"), complex(1)],
    [0, 0.0, -0.0, False, None],
    [b"a", bytearray(b"a"), "a"],
    [{1}, frozenset({1}), (1,), (1.0,), [1], [True]],
    [1 << 70, float(1 << 70)],
    [float("nan"), "nan"],
    [datetime(2027, 1, 1, tzinfo=UTC), datetime(2027, 1, 1)],
    [{"a": 1, "b": 1.0}, {"b": 1, "a": 1.0}, {(1, 2): 1}, {None: 1}],
]


def random_pair(rng: random.Random, depth: int) -> tuple[object, object]:
    if depth == 0 or rng.random() < 0.15:
        group = rng.choice(LOOKALIKES)
        old = rng.choice(group)
        return old, copy.deepcopy(old if rng.random() < 0.9 else rng.choice(group))
    pairs = [random_pair(rng, depth - 1) for _ in range(rng.randrange(4))]
    olds, news = [old for old, _ in pairs], [new for _, new in pairs]
    if rng.random() < 0.5:
        return olds, news
    keys = rng.sample(["id", "name", "gold", "items"], len(pairs))
    return dict(zip(keys, olds, strict=True)), dict(zip(keys, news, strict=True))


def test_results_equal_those_of_a_full_walk(monkeypatch: pytest.MonkeyPatch) -> None:
    rng = random.Random(1)
    pairs = [random_pair(rng, 5) for _ in range(3_000)]
    results = [diff_fields(old, new, 100) for old, new in pairs]
    monkeypatch.setattr(differences, "SKIPPING_DEPTH_MAX", 0)
    assert results == [diff_fields(old, new, 100) for old, new in pairs]
    assert 500 < sum(bool(changes) for changes, _ in results) < 2_500


def test_equal_containers_are_not_walked(monkeypatch: pytest.MonkeyPatch) -> None:
    old = {"tick": 1, "players": [{"id": number, "items": [{"ore": 1}]} for number in range(100)]}
    new = copy.deepcopy(old) | {"tick": 2}
    visited_keys = []
    monkeypatch.setattr(differences, "escape_segment", lambda key: visited_keys.append(key) or str(key))
    assert [change.path for change in diff_fields(old, new, 9)[0]] == ["/tick"]
    assert visited_keys == ["tick", "players"]


@pytest.mark.parametrize("depth", [200, 5_000])
def test_deep_nesting_repeats_few_comparisons(depth: int) -> None:
    comparisons = []

    class Counted:
        def __eq__(self, other: object) -> bool:
            comparisons.append(self)
            return True

        __hash__ = None

    old, new = [1], [2]
    for _ in range(depth):
        old, new = [Counted(), old], [Counted(), new]
    assert [change.path for change in diff_fields(old, new, 9)[0]] == ["/1" * depth + "/0"]
    assert len(comparisons) <= (differences.SKIPPING_DEPTH_MAX + 1) * depth


def test_large_bytes_are_not_formatted() -> None:
    old, new = ({"tick": tick, "map": {"tiles": bytes(8 << 20)}} for tick in (1, 2))
    tracemalloc.start()
    try:
        changes, _ = diff_fields(old, new, 9)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert [change.path for change in changes] == ["/tick"]
    assert peak_bytes < 16 << 20

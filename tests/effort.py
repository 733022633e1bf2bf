"""How much is searched by chance: a part of it in `make test`, all of it with TESTS=full, as `.ci/run` has it.

Such tests are worth what they cost only in numbers, and a newcomer waits for each. What has the marker `full` runs with
TESTS=full only (`TESTS=full pytest -m full`: nothing else): `first` and `some` give it to a part of the examples.
"""

from __future__ import annotations

import math
import os
from collections.abc import Iterable, Sequence
from typing import Any, Final

import pytest

FULL: Final = os.environ.get("TESTS") == "full"


def effort(usual: int, full: int) -> int:
    """How much one test does, if `.ci/run` runs it apart from `make test` (tests/run.py)."""
    return full if FULL else usual


def first(usual: int, examples: Iterable[Any]) -> list[Any]:
    """For `parametrize`: so many as usual, the others with TESTS=full. The second half of a range is `long` too."""
    long_from = max(usual + 1, len(examples) // 2) if isinstance(examples, range) else math.inf
    return [
        pytest.param(one, marks=[pytest.mark.full] * (at >= usual) + [pytest.mark.long] * (at >= long_from))
        for at, one in enumerate(examples)
    ]


def some(names: Sequence[Any]) -> list[Any]:
    """For `parametrize`: each fourth as usual, the others with TESTS=full."""
    return [pytest.param(name, marks=[pytest.mark.full] if at % 4 else []) for at, name in enumerate(names)]

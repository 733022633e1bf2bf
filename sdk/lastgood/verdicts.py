"""Results of checks that users write: invariants and health checks."""

from __future__ import annotations

import sys


def is_false(result: object) -> bool:
    """Tells whether a check has failed: it returned False, NumPy's False, or an array of booleans with a false one.
    Everything else passes, such as the None of a check that only raises."""
    numpy = sys.modules.get("numpy")
    if numpy is not None and isinstance(result, numpy.bool_ | numpy.ndarray):
        return bool(result.dtype == bool and not result.all())
    return result is False

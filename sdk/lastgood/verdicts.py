"""Results of checks that users write: invariants and health checks."""

from __future__ import annotations

import sys
from typing import Any


def is_false(result: Any) -> bool:
    """Tells whether a check has failed: it returned False, NumPy's False, or an array of booleans with a false one.
    Everything else passes, such as the None of a check that only raises."""
    numpy = sys.modules.get("numpy")  # another thread may still be importing it
    numpy_types: Any = (getattr(numpy, "bool_", ()), getattr(numpy, "ndarray", ()))
    if isinstance(result, numpy_types):
        return bool(result.dtype == bool and not result.all())
    return result is False

"""Interprets the results of user-written checks, such as invariants and health checks."""

import sys
from typing import Any


def is_failed_check(result: Any) -> bool:
    """Returns whether a check has failed by returning False, NumPy's False, or a boolean array with a false element.

    Any other result passes, including the None of a check that reports failures by raising an exception.
    """
    numpy = sys.modules.get("numpy")  # another thread may still be importing it
    numpy_types: Any = (getattr(numpy, "bool_", ()), getattr(numpy, "ndarray", ()))
    if isinstance(result, numpy_types):
        return bool(result.dtype == bool and not result.all())
    return result is False

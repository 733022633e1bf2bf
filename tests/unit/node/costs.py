"""Measures the cost of code without a clock."""

import sys
from collections.abc import Callable


def count_lines(work: Callable[[], object]) -> int:
    """Returns the number of lines of Python that `work` executes."""
    line_count = 0

    def trace(frame, event, argument):
        nonlocal line_count
        line_count += event == "line"
        return trace

    previous_trace = sys.gettrace()
    sys.settrace(trace)
    try:
        work()
    finally:
        sys.settrace(previous_trace)
    return line_count

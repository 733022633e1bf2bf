"""Explains why a condition (where.py) has no verdict on a state that has its fields, and what to write instead."""

import re
from decimal import Decimal
from typing import Any, Final

from lastgood.encoding.fields.fields import ABSENT, json_of
from lastgood_server.cluster.sandbox.ordering import operands_by_value, spelled_value
from lastgood_server.cluster.sandbox.where import EQUALITY_SYMBOLS, Comparison, Condition, bindings

VALUE_CHARS_MAX: Final = 80
_NEEDS_QUOTES: Final = re.compile(r"""[\s"'=<>!()]""")


def explain_undecidable(condition: Condition, state: Any, *, is_strict: bool = False) -> str | None:
    """Describes the first comparison that leaves a member undecided. A missing field or a null needs no explanation."""
    if all(comparison.judge_numbers(state) for comparison in condition.comparisons):
        return None  # avoids a slow pass over what may be millions of members
    for binding in bindings(state, condition.collections, for_condition=True):
        if condition.term.judge(state, binding, is_strict=is_strict) is not None:
            continue
        for comparison in condition.comparisons:
            stored = comparison.path.find(state, binding)
            has_value = stored is not ABSENT and stored is not None
            if has_value and comparison.judge(state, binding, is_strict=is_strict) is None:
                return _describe(comparison, stored)
    return None


def _describe(comparison: Comparison, stored: Any) -> str:
    path = comparison.path.text
    path = _spell(path) if _NEEDS_QUOTES.search(path) else path
    constant = _spell(comparison.value)
    shown = _spell(stored)
    is_scalar = not isinstance(stored, dict | list | tuple | set | frozenset)
    if not is_scalar or len(shown) > VALUE_CHARS_MAX:
        ellipsis = "…" if len(shown) > VALUE_CHARS_MAX else ""
        return f"{path} is {shown[:VALUE_CHARS_MAX]}{ellipsis}, which cannot be compared with {constant}"
    problem = f"{path} is {shown}, which cannot be compared with {constant}"
    operands = operands_by_value(spelled_value(stored) if isinstance(stored, str) else stored, comparison.value)
    if operands is None or not isinstance(operands[0], Decimal):
        return f"{problem}; to select this value, write `{path} = {shown}`"
    number = str(operands[1]) if isinstance(comparison.value, str) else constant
    advice = f"{path} {comparison.symbol} {number}"
    if comparison.symbol in EQUALITY_SYMBOLS and isinstance(stored, str):
        advice = f"{path} >= {number} and {path} <= {number}"
        if comparison.symbol in ("!=", "<>"):
            advice = f"{path} < {number} or {path} > {number}"
    return f"{problem}; to compare numbers, write `{advice}`"


def _spell(value: Any) -> str:
    return bytes(json_of(value)).decode()

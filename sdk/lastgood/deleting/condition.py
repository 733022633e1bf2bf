"""Narrows the condition of a deletion, so that a boolean that is written as text or as a number deletes nothing.

Nodes consider `true` different from both `"true"` and `1`, so `active != "true"` matches the active spaces too. The
condition is rewritten in the client, because listings must keep that meaning, and so that it works with every release.
"""

import re
from typing import Final

_OPERAND: Final = r"""(?:"(?:[^"\\]|\\.)*"|'[^']*'|[^\s"'=<>!()]+)"""  # as in cluster/sandbox/where.py
# This also matches every other operand, so that the text inside quotation marks is never taken for a comparison.
_INEQUALITY: Final = re.compile(rf"(?P<path>{_OPERAND})(?:\s*(?:!=|<>)\s*(?P<constant>{_OPERAND}))?")
_BOOLEANS_BY_SPELLING: Final = {
    "true": "true",
    "1": "true",
    "1.0": "true",
    "false": "false",
    "0": "false",
    "0.0": "false",
}


def skip_spelled_booleans(condition: str) -> str:
    """Returns the condition with each `!=` made undecidable for the stored boolean that its constant spells."""
    return _INEQUALITY.sub(_narrow_inequality, condition)


def _narrow_inequality(match: re.Match[str]) -> str:
    path = match["path"]
    constant = match["constant"] or ""
    boolean = _BOOLEANS_BY_SPELLING.get(constant.strip("\"'").lower())
    if boolean is None or constant == boolean:
        return match[0]
    # Booleans have no order, so the `or` is undecidable for this boolean, and true for every other value.
    return f"({match[0]} and ({path} != {boolean} or {path} < {boolean}))"

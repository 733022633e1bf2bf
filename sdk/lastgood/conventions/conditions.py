"""Turns a template string into the text of a condition, so that no value can change the condition's structure.

The Go and JavaScript clients follow the same rules, which tests/golden/conditions.json records.
"""

import math
import re
from collections.abc import Set
from datetime import date, time, timedelta
from decimal import Decimal
from enum import Enum
from numbers import Integral
from string.templatelib import Interpolation, Template
from typing import Any, Final
from uuid import UUID

import msgspec

from lastgood.encoding import exact

TOKEN: Final = re.compile(
    r"""\s*(?: (?P<quoted>"(?:[^"\\]|\\.)*"|'[^']*') | (?P<sign>==|!=|<>|<=|>=|[=<>()]) | (?P<word>[^\s"'=<>!()]+) )""",
    re.X,
)
_SYMBOLS: Final = ("==", "=", "!=", "<>", "<=", ">=", "<", ">", "in")


def is_query(text: str) -> bool:
    """Returns whether the text is a SQL query rather than a condition."""
    return re.match(r"\s*(select|with|values)\s+(?!in\s*\()[^=<>!\s]", text, re.IGNORECASE) is not None


def condition_text(where: str | Template | None) -> str | None:
    """Raises ValueError for a misplaced placeholder, and TypeError for a value that a condition cannot compare."""
    if not isinstance(where, Template):
        return where
    if where.interpolations and is_query("()".join(where.strings)):
        raise ValueError("a SQL query cannot have placeholders; use a condition, as in t'players/*/name = {name}'")
    text = ""
    for preceding, placeholder, following in zip(where.strings, where.interpolations, where.strings[1:], strict=False):
        path, symbol = _path_and_symbol(preceding, placeholder, following)
        text += f"{preceding.rstrip()} {_operand(path, symbol, placeholder.value)}"
    return text + where.strings[-1]


def _path_and_symbol(preceding: str, placeholder: Interpolation[Any], following: str) -> tuple[str, str]:
    tokens: list[re.Match[str]] = []
    end = 0
    while token := TOKEN.match(preceding, end):  # stops at a quotation mark that is not closed
        tokens.append(token)
        end = token.end()
    symbol = tokens[-1][0].strip().lower() if len(tokens) >= 2 and not preceding[end:].strip() else ""
    is_whole_value = re.match(r"[\s)]|\Z", following) and not placeholder.conversion and not placeholder.format_spec
    if symbol not in _SYMBOLS or tokens[-2]["sign"] or not is_whole_value:
        raise ValueError(
            f"{{{placeholder.expression}}} must directly follow a field and an operator, without quotes or a format, "
            "as in t'region = {region}' or t'region in {regions}'"
        )
    return tokens[-2][0].lstrip(), symbol


def _operand(path: str, symbol: str, value: object) -> str:
    if symbol != "in":
        return _literal(value)
    if not isinstance(value, list | tuple | Set):
        raise TypeError(f"`{path} in` needs a list, a tuple or a set, but got {value!r:.80}")
    return f"({','.join(map(_literal, value))})"


def _literal(value: object) -> str:
    """Returns JSON or a typed literal. Subclasses are written like their base class, whatever their `repr` is."""
    match value:
        case Enum():
            return _literal(value.value)
        case None | bool():
            return exact.encode(value).decode()
        case str():
            quoted = exact.encode(str.__str__(value)).decode()
            return f"text({quoted})" if quoted.lower().endswith(' ago"') else quoted  # or it is refused as a time
        case Integral():
            return str(int(value))
        case float() if math.isfinite(value):
            return repr(value if type(value) is exact.Number else float(value))
        case Decimal() if value.is_finite():
            return f'decimal("{Decimal(value)}")'
        case date() | time():
            return f'time("{value.isoformat()}")'
        case timedelta():
            return f"time({msgspec.json.encode(timedelta(value.days, value.seconds, value.microseconds)).decode()})"
        case UUID():
            return _literal(str(value))
    raise TypeError(
        f"a condition cannot compare a field with {value!r:.80}; use a text, a finite number, a boolean, None, a time, "
        "an enum or a UUID, or a list of them after `in`"
    )

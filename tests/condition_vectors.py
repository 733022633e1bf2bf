"""The conditions that all clients must build from the same templates and values.

In golden/conditions.json, `{}` is a placeholder, and `{"time": …}` and `{"number": …}` are values that JSON lacks.
A vector has either an equivalent `condition` or the kind of its `error`.
"""

import json
from pathlib import Path

from lastgood_server.cluster.sandbox.ordering import spelled_value
from lastgood_server.cluster.sandbox.where import Junction, Term, parse

VECTORS_FILE = Path(__file__).parent / "golden/conditions.json"
VECTORS = json.loads(VECTORS_FILE.read_text(encoding="utf-8"))


def meaning(condition: str) -> object:
    """Ignores differences in spacing, escapes and the spelling of times."""
    return _meaning_of(parse(condition).term)


def _meaning_of(term: Term) -> object:
    if isinstance(term, Junction):
        return term.keyword, [_meaning_of(operand) for operand in term.terms]
    is_time = term.symbol[0] in "<>" and isinstance(term.value, str)
    value = (term.typed_value and [term.typed_value]) or (is_time and spelled_value(term.value)) or term.value
    return term.path, term.symbol, isinstance(value, bool), value, term.value_as_path

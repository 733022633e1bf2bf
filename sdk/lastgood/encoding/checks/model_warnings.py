"""Reports pydantic models whose data may change silently."""

import logging
from decimal import Decimal
from typing import Any, Final

from lastgood.encoding.checks.diagnostics import children, find_differences
from lastgood.encoding.classes.mirrors import is_model
from lastgood.encoding.classes.models import accepted_names, alternative_names, has_alternative_names
from lastgood.encoding.classes.renames import report_two_names
from lastgood.process.once import is_first_time

_log: Final = logging.getLogger("lastgood.save")
_CONTAINER_TYPES: Final = frozenset({dict, list, tuple, set, frozenset})


def warn_of_two_names(model: Any, data: Any) -> None:
    """Warns if `data`, from which `model` was loaded, has different values under two names of a field."""
    cls: Any = type(model)
    pending = [(model, data)] if has_alternative_names(cls) else []
    while pending:
        value, stored = pending.pop()
        cls = type(value)
        if type(stored) not in _CONTAINER_TYPES:
            continue
        if getattr(cls, "__pydantic_root_model__", False):
            pending.append((value.root, stored))
        elif not isinstance(stored, dict):
            pending += zip((child for _, child in children(value)), stored, strict=False)
        elif isinstance(value, dict):
            pending += zip(value.values(), stored.values(), strict=False)
        elif is_model(cls):
            for field, names in accepted_names(cls).items():
                stored_names = [name for name in names if name in stored]
                for other_name in stored_names[1:]:
                    if other_name in alternative_names(cls) and stored[other_name] != stored[stored_names[0]]:
                        report_two_names(cls, stored_names[0], other_name)
                pending += [(getattr(value, field, None), stored[name]) for name in stored_names[:1]]
        else:
            pending += [(child, stored.get(step[1:])) for step, child in children(value)]


def warn_of_rounding(model: Any, loaded: Any, name: str) -> None:
    """Warns once if a field's type has rounded a number, which looks like a validator's change to the save."""
    cls = type(model)
    for difference in find_differences(getattr(model, name, None), getattr(loaded, name), name, is_exact=False):
        is_number = isinstance(difference.saved, int | Decimal) and type(difference.loaded) is float
        if is_number and float(difference.saved) == difference.loaded and is_first_time("rounding", cls, name):
            _log.warning(
                "%s.%s is saved as %r, because a float cannot hold %s exactly. Declare it as int or Decimal",
                cls.__name__,
                difference.path,
                difference.loaded,
                difference.saved,
            )

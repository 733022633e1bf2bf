"""Warns of pydantic models whose data may change silently. Each warning is logged once per class and field."""

import logging
from decimal import Decimal
from gc import get_referents
from typing import Any, Final

import msgspec

from lastgood.memento.diagnostics import children, find_differences
from lastgood.memento.mirrors import is_model
from lastgood.memento.models import PLAIN_TYPES, accepted_names, has_alternative_names, leaves, to_plain
from lastgood.memento.schema import report_two_names
from lastgood.once import is_first_time

_log: Final = logging.getLogger("lastgood.save")
_CONTAINER_TYPES: Final = frozenset({dict, list, tuple, set, frozenset})


def warn_of_two_names(model: Any, data: Any) -> None:
    """Warns if `data`, from which `model` was loaded, has different values under two names of one field."""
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
                    if stored[other_name] != stored[stored_names[0]]:
                        report_two_names(cls, stored_names[0], other_name)
                pending += [(getattr(value, field, None), stored[name]) for name in stored_names[:1]]
        else:
            pending += [(child, stored.get(step[1:])) for step, child in children(value)]


def warn_of_bytes(model: Any, data: Any) -> None:
    """Warns of fields whose bytes would change in an export and import. `data` is the model as plain values."""
    pending = [model] if _holds_bytes(data) else []
    while pending:
        owner = pending.pop()
        cls = type(owner)
        for step, value in children(owner):
            name = step[1:]
            items = list(leaves(value))
            pending += [item for item in items if type(item) not in PLAIN_TYPES and is_model(type(item))]
            has_bytes = any(map(_is_or_has_bytes, items))
            if has_bytes and is_first_time("bytes in JSON", cls, name) and not _survives_json(owner, name):
                _log.warning(
                    "%s.%s holds bytes, which JSON represents as base64 text, so the field would be loaded with a "
                    "different value after an export and import. Declare it as bytes, and set "
                    'val_json_bytes="base64" and ser_json_bytes="base64" in the model_config of %s',
                    cls.__name__,
                    name,
                    cls.__name__,
                )


def warn_of_rounding(model: Any, loaded: Any, name: str) -> None:
    """Warns if a field's type has rounded a number, which the save cannot distinguish from a validator's change."""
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


def _holds_bytes(data: Any) -> bool:
    layer = [data]
    while layer:
        if not {bytes, bytearray}.isdisjoint(map(type, layer)):
            return True
        layer = get_referents(*[value for value in layer if type(value) in _CONTAINER_TYPES])
    return False


def _is_or_has_bytes(value: Any) -> bool:
    """Looks into a dataclass, to which the configuration of the enclosing model applies. Empty bytes never change."""
    if isinstance(value, bytes | bytearray):
        return bool(value)
    return hasattr(value, "__dataclass_fields__") and _holds_bytes(to_plain(value))


def _survives_json(model: Any, name: str) -> bool:
    try:
        exported = msgspec.json.decode(msgspec.json.encode(to_plain(model), enc_hook=str))
        return bool(getattr(type(model).model_validate(exported, strict=False), name) == getattr(model, name))
    except Exception:  # the model's own validators may raise anything, which must not fail the save
        return False

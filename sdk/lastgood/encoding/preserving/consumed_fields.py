"""Finds the stored fields that a pydantic validator converts into declared ones, so that a save can remove them."""

from contextlib import suppress
from typing import Any

from lastgood.encoding.checks.diagnostics import find_differences
from lastgood.encoding.classes.mirrors import is_model
from lastgood.encoding.classes.models import alternative_names, may_convert_fields, to_plain
from lastgood.encoding.preserving.origins import Origin


def removable_names(origin: Origin) -> list[Any]:
    """Returns the undeclared fields, except a second name of a declared one, under which another deploy may write."""
    cls = origin.node.cls
    return [name for name in origin.undeclared if not is_model(cls) or name not in alternative_names(cls)]


def consumed_names(origin: Origin) -> list[Any]:
    """Returns the undeclared fields on which a model depends, and that its own validators do not pass on."""
    cls = origin.node.cls
    if origin.undeclared and is_model(cls) and may_convert_fields(cls):
        with suppress(Exception):  # the object may be valid only after its parent's validators
            passed_on = _validate(cls, origin.stored, extra="allow").model_extra or {}
            return [name for name in removable_names(origin) if name not in passed_on and _is_read(origin, name)]
    return []


def _is_read(origin: Origin, name: Any) -> bool:
    cls = origin.node.cls
    model = _validate(cls, origin.stored)
    try:
        without_field = _validate(cls, {key: value for key, value in origin.stored.items() if key != name})
    except Exception:  # a validator may raise anything
        return True
    # Clocks and random defaults differ in any two validations.
    return not _differing_paths(model, without_field) <= _differing_paths(model, _validate(cls, origin.stored))


def _validate(cls: Any, stored: dict[Any, Any], extra: str | None = None) -> Any:
    return cls.model_validate(to_plain(stored), strict=False, extra=extra)  # a validator may modify its input


def _differing_paths(first: Any, second: Any) -> set[str]:
    return {difference.path for difference in find_differences(first, second, "", is_exact=False)}

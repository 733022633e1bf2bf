"""Finds the stored fields that a pydantic validator converts into declared ones, so that a save can remove them."""

from collections.abc import Iterator
from contextlib import suppress
from itertools import combinations
from typing import Any

from lastgood.encoding.checks.diagnostics import find_differences
from lastgood.encoding.classes.mirrors import is_model
from lastgood.encoding.classes.models import alternative_names, may_convert_fields, to_plain
from lastgood.encoding.frame import Unsavable
from lastgood.encoding.preserving.origins import Origin, path_text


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


def check_converted(origin: Origin, name: Any) -> None:
    """Raises Unsavable if a model's validator only consults a field, so that the model cannot take its place.

    After a conversion, the model tells the values of the field apart. After a test such as `gems > 100`, it does not.
    """
    cls = origin.node.cls
    if not (is_model(cls) and may_convert_fields(cls)):
        return
    value = to_plain(origin.stored[name])
    for variants in _variants(value):
        try:
            models = [_validate(cls, origin.stored | {name: variant}) for variant in (value, value, *variants)]
        except Exception:  # the validator parses the value
            continue
        clock_paths = _differing_paths(models[0], models[1])
        if any(_differing_paths(*pair) <= clock_paths for pair in combinations(models[1:], 2)):
            location = path_text(origin.path)
            raise Unsavable(
                f"{location} has the undeclared field {name!r}, from which a validator of {cls.__name__} would undo "
                "this change at the next load; nothing was saved. Declare the field, or modify or delete it in a "
                "change without a type",
                path=location,
            )


def _variants(value: Any) -> Iterator[list[Any]]:
    """For each number, string or Boolean within a value, yields copies of the value that differ only in that one."""
    if isinstance(value, dict):
        for key, item in value.items():
            yield from ([value | {key: variant} for variant in variants] for variants in _variants(item))
    elif isinstance(value, list):
        for index, item in enumerate(value):
            for variants in _variants(item):
                yield [[*value[:index], variant, *value[index + 1 :]] for variant in variants]
    elif isinstance(value, bool):
        yield [not value]
    elif isinstance(value, int | float):
        yield [value + 1, value + 2]
    elif isinstance(value, str):
        yield [value + "1", value + "2"]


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

"""Validates pydantic models when they are loaded, and before they are saved.

A save normally requires that the model would be loaded unchanged. A validator may change it, however, for example by
recomputing a total. Its change is saved if a second validation changes nothing but times. A value that serialization
loses is just as stable, so each changed field must also have reached the validation intact.
"""

import dataclasses
from collections import deque
from copy import copy
from datetime import date, datetime, time, timedelta
from enum import Enum
from functools import lru_cache
from typing import Any, Final, get_origin

from lastgood.encoding.checks.diagnostics import children, find_differences
from lastgood.encoding.checks.model_warnings import warn_of_rounding, warn_of_two_names
from lastgood.encoding.classes.mirrors import is_model
from lastgood.encoding.classes.models import (
    PLAIN_TYPES,
    accepted_names,
    has_validators,
    leaves,
    saved_form,
    to_plain,
    types_within,
)
from lastgood.encoding.frame import Unsavable

VALIDATION_INTERVAL_MAX: Final = timedelta(minutes=1)  # the clock advances less than this between two validations


def load_model(cls: Any, data: Any) -> Any:
    """The `dec_hook` for msgspec. Strict validation would reject the stored form of an enum or a tuple."""
    if not is_model(cls):
        return data
    model = cls.model_validate(data, strict=False)
    warn_of_two_names(model, data)
    return model


def dump_model(model: Any) -> Any:
    """Returns a model as plain values. Raises Unsavable if it would be loaded differently, and TypeError."""
    if not is_model(type(model)):
        raise TypeError(f"{type(model).__qualname__} cannot be serialized")
    _, data = _validate(model)
    return data


def apply_validators(state: Any, copies: dict[int, Any] | None) -> Any:
    """Returns a state as it would be loaded, and copies the changes of validators into its models. Raises Unsavable.

    Nested objects keep their identity and their place, by which `change` finds their undeclared fields. With `copies`,
    the state is not modified: a shallow copy of each model, which is added under the model's ID, gets the changes.
    """
    if type(state) is dict:
        return {key: apply_validators(item, copies) for key, item in state.items()}
    if type(state) in (list, tuple):
        return type(state)(apply_validators(item, copies) for item in state)
    if not is_model(type(state)):
        return state
    validated, _ = _validate(state)
    for name in _changed_fields(state, validated):
        values = [*leaves(getattr(state, name)), *leaves(getattr(validated, name))]
        if any(is_model(type(value)) or dataclasses.is_dataclass(value) for value in values):
            apply_validators(list(leaves(getattr(state, name))), copies)
        elif not state.model_config.get("frozen"):
            target = state if copies is None else copies.setdefault(id(state), copy(state))
            target.__dict__[name] = getattr(validated, name)
    return validated


def check_loads_as_expected(state: Any, expected: Any, loaded: Any, name: str) -> None:
    """Raises Unsavable unless `loaded` equals `expected`, the earlier result of `apply_validators` for `state`."""
    if differences := list(find_differences(expected, loaded, name, is_exact=False)):
        expected_now = apply_validators(state, {})
        clock_paths = {difference.path for difference in find_differences(expected, expected_now, name, is_exact=False)}
        for difference in differences:
            if difference.path not in clock_paths:
                raise Unsavable(f"{difference.path}: {difference.description}", path=difference.path)


def _validate(model: Any) -> tuple[Any, Any]:
    """Returns the model to save, which is `model` itself unless a validator changes it, and its plain values."""
    name = type(model).__name__
    container_types = set[type]()
    data = to_plain(model, container_types)
    loaded = _reload(type(model), data)
    check_containers(model, loaded, type(model), container_types, name)
    difference = next(find_differences(model, loaded, name, is_exact=False), None)
    if difference is None:
        return model, data
    changed_names = _changed_fields(model, loaded)
    lost_names = [field for field in changed_names if not _is_changed_by_validator(model, loaded, field)]
    if type(loaded) is type(model) and not lost_names and model.model_extra == loaded.model_extra:
        data = to_plain(loaded)
        second_differences = find_differences(loaded, _reload(type(model), data), name, is_exact=False)
        difference = next(
            (item for item in second_differences if not _are_clock_readings(item.saved, item.loaded)), None
        )
    elif lost_names:
        field = lost_names[0]
        values = getattr(model, field), getattr(loaded, field)
        difference = next(find_differences(*values, f"{name}.{field}", is_exact=False))
    if difference is not None:
        raise Unsavable(f"{difference.path}: {difference.description}", path=difference.path)
    for field in changed_names:
        warn_of_rounding(model, loaded, field)
    return loaded, data


def _reload(cls: Any, data: Any) -> Any:
    try:
        return cls.model_validate(to_plain(data), strict=False)  # a validator may modify its input
    except ValueError as error:
        raise Unsavable(f"this {cls.__name__} could not be loaded again: {error}") from error


@lru_cache(maxsize=256)
def _declares_deques(declared_type: Any) -> bool:
    return any((get_origin(hint) or hint) is deque for hint in types_within(declared_type))


def check_containers(saved: Any, loaded: Any, declared_type: Any, container_types: set[type], name: str) -> None:
    """Raises Unsavable if a container within a model loses behavior that `==` ignores: the `maxlen` of a deque, or
    the value of a missing key. `container_types` has the types of all mappings within `saved`."""
    if _declares_deques(declared_type) or any(hasattr(cls, "__missing__") for cls in container_types):
        _compare_containers(saved, loaded, name)


def _compare_containers(saved: Any, loaded: Any, path: str) -> None:
    if isinstance(saved, dict) and hasattr(saved, "__missing__") and type(loaded) is dict:
        raise Unsavable(
            f"{path}: a {type(saved).__name__} comes back as a dict, so a missing key would raise KeyError; declare "
            "its type, as in defaultdict[str, int] or Counter[str], or convert it with dict()",
            path=path,
        )
    if isinstance(saved, deque) and saved.maxlen not in (None, getattr(loaded, "maxlen", None)):
        raise Unsavable(
            f"{path}: a deque comes back without maxlen={saved.maxlen}, so it would grow without limit; add "
            f"AfterValidator(lambda items: deque(items, maxlen={saved.maxlen})) to the annotation of its field",
            path=path,
        )
    for (step, child), (_, loaded_child) in zip(children(saved), children(loaded), strict=False):
        _compare_containers(child, loaded_child, path + step)


def _are_clock_readings(first: Any, second: Any) -> bool:
    """Returns False for a time that each validation shifts, because every load and save would move it further."""
    if isinstance(first, time) and isinstance(second, time):
        first, second = datetime.combine(date.min, first), datetime.combine(date.min, second)
    if not isinstance(first, datetime) or not isinstance(second, datetime):
        return False
    return (first.tzinfo is None) == (second.tzinfo is None) and abs(second - first) < VALIDATION_INTERVAL_MAX


def _changed_fields(model: Any, loaded: Any) -> list[str]:
    if model is loaded or type(model) is not type(loaded):
        return []
    return [
        name
        for name, field in type(model).model_fields.items()
        if not field.exclude
        and any(find_differences(getattr(model, name, None), getattr(loaded, name), name, is_exact=False))
    ]


def _is_changed_by_validator(model: Any, loaded: Any, name: str) -> bool:
    """Returns False if serialization may have caused the difference in a field."""
    cls: Any = type(model)
    value = getattr(model, name, None)
    form = {"root": saved_form(model)} if cls.__pydantic_root_model__ else saved_form(model)
    stored_name = accepted_names(cls)[name][0]
    if name not in loaded.model_fields_set or not isinstance(form, dict) or stored_name not in form:
        return False  # validation has not read the field
    if to_plain(form[stored_name]) != to_plain(value):
        return False  # a custom serializer has altered it
    loaded_values = list(leaves(getattr(loaded, name)))
    loaded_types = set(map(type, loaded_values))
    has_changed_model = False
    for item in leaves(value):
        if isinstance(item, Enum) or is_model(type(item)):
            if type(item) not in loaded_types:  # such as a subclass, or an object in a field of type Any
                return False
        elif type(item) not in PLAIN_TYPES and item not in loaded_values:  # such as a SecretStr
            return False
        if is_model(type(item)):
            try:
                has_changed_model |= _validate(item)[0] is not item
            except Unsavable:
                return False
    return has_changed_model or has_validators(cls)

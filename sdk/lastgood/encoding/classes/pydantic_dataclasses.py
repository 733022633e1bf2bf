"""Completes loaded pydantic dataclasses.

msgspec decodes them as ordinary dataclasses. It runs no validation, and takes a `Field(...)` for the default itself.
"""

import dataclasses
import logging
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from typing import Any, Final
from uuid import UUID

import msgspec

from lastgood.process.once import is_first_time

_log: Final = logging.getLogger("lastgood.load")
_UNCONVERTED_TYPES: Final = (bytes, bytearray, datetime, date, time, timedelta, Decimal, UUID)


def is_pydantic_dataclass(cls: Any) -> bool:
    return "__pydantic_validator__" in getattr(cls, "__dict__", ()) and dataclasses.is_dataclass(cls)


def is_field_info(default: Any) -> bool:
    """Returns whether a value is the result of pydantic's `Field(...)`."""
    return type(default).__name__ == "FieldInfo" and hasattr(default, "is_required")


def default_of(field_info: Any, other_fields: dict[str, Any]) -> Any:
    """Returns a new default value. A factory may compute it from `other_fields`."""
    if getattr(field_info, "default_factory_takes_validated_data", False):
        return field_info.default_factory(other_fields)
    return field_info.get_default(call_default_factory=True)


def fill_field_defaults(cls: Any, instances: list[Any]) -> None:
    """Gives the instances the defaults of the fields that were not stored."""
    fields: tuple[Any, ...] = dataclasses.fields(cls)
    for position, field in enumerate(fields):
        if not is_field_info(field.default) or field.default.is_required():
            continue
        for instance in instances:
            is_unset = hasattr(instance, "__dict__") and field.name in vars(cls) and field.name not in vars(instance)
            if is_unset or getattr(instance, field.name, field.default) is field.default:
                earlier_fields = {earlier.name: getattr(instance, earlier.name, None) for earlier in fields[:position]}
                object.__setattr__(instance, field.name, default_of(field.default, earlier_fields))  # it may be frozen


def warn_if_invalid(cls: Any, instances: list[Any]) -> None:
    """Warns once per field of values that validation would reject. Programs may depend on loading such states."""
    names = [field.name for field in dataclasses.fields(cls) if field.init]
    for instance in instances:
        values = {name: value for name in names if not is_field_info(value := getattr(instance, name, None))}
        try:
            data = msgspec.to_builtins(values, builtin_types=_UNCONVERTED_TYPES)  # a validator may modify its input
            cls.__pydantic_validator__.validate_python(data, strict=False, by_name=True)
        except ValueError as error:
            for problem in error.errors() if hasattr(error, "errors") else ():
                path = ".".join([cls.__name__, *map(str, problem["loc"])])
                if is_first_time("invalid dataclass", cls, problem["loc"][:1]):
                    _log.warning("%s was loaded although it would fail validation: %s", path, problem["msg"])
        except Exception:  # this check must not fail the load, whatever a validator or an older pydantic raises
            _log.debug("%s could not be validated", cls.__name__, exc_info=True)

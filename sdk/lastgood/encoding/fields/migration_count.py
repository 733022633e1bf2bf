"""The field in which a state counts its migration steps. Saves, hosts, repairs and partial rollbacks read it."""

from contextlib import suppress
from typing import Any, Final

import msgspec

from lastgood.encoding.codecs.anything import GENERIC_DECODERS
from lastgood.encoding.frame import Memento

MIGRATION_COUNT_FIELD: Final = "migrations_applied"
_ENCODED_FIELD: Final = MIGRATION_COUNT_FIELD.encode()
CROSSING_ADVICE: Final = (
    f"{MIGRATION_COUNT_FIELD} differs between the moments. Restored values are migrated only if a repair also sets "
    "that number back, which runs all later steps again"
)


class _CountOnly(msgspec.Struct):
    """A decoding target that skips all other fields."""

    migrations_applied: Any = None


def migration_count_of(state: Any) -> Any:
    """Returns the unchecked value of the field, or None if the state has none."""
    return state.get(MIGRATION_COUNT_FIELD) if isinstance(state, dict) else getattr(state, MIGRATION_COUNT_FIELD, None)


def decode_migration_count(memento: object) -> Any:
    """Like `migration_count_of` for an encoded state. The other fields are not decoded if that can be avoided."""
    if not isinstance(memento, Memento) or memento.kind not in GENERIC_DECODERS:
        return None
    if not mentions_migration_count(memento):
        return None
    decode = GENERIC_DECODERS[memento.kind]
    with suppress(msgspec.ValidationError):  # the state is not a map, or has keys that are not strings
        return migration_count_of(decode(memento.payload, type=_CountOnly))
    return migration_count_of(decode(memento.payload))


def has_migration_count(state: Any, packed: Memento | bytes) -> bool:
    """Returns whether `packed`, the encoding of `state`, has the field. A codec may omit an attribute.

    In an object, 0 counts as missing, because it is usually the default of the class.
    """
    count = migration_count_of(state)
    if count == 0 and not isinstance(state, dict):
        return False
    if count is not None:
        return mentions_migration_count(packed)
    return decode_migration_count(packed) is not None


def mentions_migration_count(packed: Memento | bytes) -> bool:
    """Returns whether the field's name occurs in an encoded state. It is usually the last field."""
    content = packed if isinstance(packed, bytes) else bytes(packed.payload)
    return content.rfind(_ENCODED_FIELD) >= 0


def migration_counts_differ(first: Any, *others: Any) -> bool:
    """Compares values of the field. A missing field counts as 0."""
    return any((other or 0) != (first or 0) for other in others)

"""Formats a result for a prompt or a log. All of its fields would bury the few that say what happened."""

from typing import Final

COLLECTION_CHARS_MAX: Final = 80


def short_repr(result: object, always: str, if_set: str) -> str:
    """Shows the fields named in `always`, and those in `if_set` that are not empty. Spaces separate the names.

    `if_set` must include the fields that report skipped or lost data, so that such a result does not look complete.
    """
    names = [*always.split(), *(name for name in if_set.split() if getattr(result, name))]
    fields = ", ".join(f"{name}={_format_value(getattr(result, name))}" for name in names)
    return f"{type(result).__name__}({fields}, ...)"


def _format_value(value: object) -> str:
    text = repr(value)
    if isinstance(value, list | dict) and len(text) > COLLECTION_CHARS_MAX:
        return f"<{len(value):,} {'item' if len(value) == 1 else 'items'}>"
    return text

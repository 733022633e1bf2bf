"""Reduces a state to some of its fields, such as `players/*/gold`. The result has the shape of the state.

It may contain more than was selected, but never less. The members that `*` selects keep the fields that identify them.
"""

from collections.abc import Sequence
from typing import Any, Final

from lastgood.api.names import to_json_pointer
from lastgood.encoding.fields.fields import key_as_text, split_pointer
from lastgood.encoding.fields.items import may_identify

FIELDS_CHARS_MAX: Final = 1_024
DEPTH_MAX: Final = 32


def split_fields(fields: str) -> list[str]:
    return [path.strip().rstrip("/") for path in fields.split(",")]


def has_field(value: Any, names: Sequence[str]) -> bool:
    """Returns whether a JSON value has anything at a path. A list counts as having every index and item name."""
    if not names or (isinstance(value, list) and names[0] != "*"):
        return True
    if names[0] != "*":
        return isinstance(value, dict) and names[0] in value and has_field(value[names[0]], names[1:])
    members = value.values() if isinstance(value, dict) else value if isinstance(value, list) else ()
    return any(has_field(member, names[1:]) for member in members)


class Selection:
    """The selected parts of one value. Without `children`, the whole value is selected."""

    def __init__(self, paths: Sequence[tuple[str, ...]], *, keeps_ids: bool = False) -> None:
        self.children: dict[str, Selection] = {}
        self._keeps_ids = keeps_ids
        self._kept_by_keys: dict[tuple[Any, ...], list[tuple[Any, Selection | None]]] = {}  # most members are alike
        if not all(paths):
            return
        names = dict.fromkeys(path[0] for path in paths)
        if "*" in names:  # what is selected in one member is then selected in all
            self.children["*"] = Selection([path[1:] for path in paths], keeps_ids=True)
        else:
            self.children = {name: Selection([path[1:] for path in paths if path[0] == name]) for name in names}

    @classmethod
    def parse(cls, fields: str) -> Selection:
        """Parses comma-separated paths. Raises ValueError."""
        if len(fields) > FIELDS_CHARS_MAX:
            raise ValueError(f"the list of fields has {len(fields):,} characters; the limit is {FIELDS_CHARS_MAX:,}")
        paths = [split_pointer(to_json_pointer(path)) for path in split_fields(fields)]
        if not all(paths):
            raise ValueError(f"the list of fields {fields!r:.80} has an empty path; write it like 'gold,players/*/hp'")
        if (depth := max(map(len, paths))) > DEPTH_MAX:
            raise ValueError(f"a path in the list of fields has {depth} parts; the limit is {DEPTH_MAX}")
        return cls(paths)

    def apply(self, value: Any) -> Any:
        """Returns the selected parts of a decoded value, which it does not modify."""
        if not self.children:
            return value
        if (members := self.children.get("*")) is not None:
            if isinstance(value, dict):
                return dict(zip(value, map(members.apply, value.values()), strict=True))
            return [*map(members.apply, value)] if isinstance(value, list | tuple) else value
        if not isinstance(value, dict):
            return value  # a list keeps all its items, and therefore their positions
        keys = tuple(value)
        if (kept := self._kept_by_keys.get(keys)) is None:
            kept = self._kept_by_keys[keys] = self._kept_members(keys)
        return {key: value[key] if child is None else child.apply(value[key]) for key, child in kept}

    def _kept_members(self, keys: tuple[Any, ...]) -> list[tuple[Any, Selection | None]]:
        """Returns each key to keep, with None if its whole value is kept."""
        kept: list[tuple[Any, Selection | None]] = []
        for key in keys:
            name = key_as_text(key)
            child = self.children.get(name)
            if self._keeps_ids and may_identify(name):
                kept.append((key, None))
            elif child is not None:
                kept.append((key, child if child.children else None))
        return kept

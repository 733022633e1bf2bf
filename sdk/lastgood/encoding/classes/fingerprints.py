"""Computes the fingerprint of a declared type: a digest of its field names, types, constraints and required flags.

It ignores class names and defaults. Mementos store it, so it must never change. It contains the `repr` of values, which
escapes the characters that the running Python does not know. We write them as Python 3.11 did, and also recognize the
digests that releases before 0.13.0 computed on later Pythons. A `node` is msgspec's description of a type.
"""

import re
import unicodedata
from collections.abc import Collection
from hashlib import blake2b
from itertools import combinations
from typing import Any, Final

import msgspec
from msgspec import inspect

from lastgood.encoding.classes import unicode_14
from lastgood.encoding.classes.defaults import OBJECT_NODES, child_types
from lastgood.encoding.frame import FINGERPRINT_BYTES

NEW_CHARACTERS_MAX: Final = 6  # each doubles the number of possible digests
_CHARACTER_OR_ESCAPE: Final = re.compile(r"\\\\|\\u[0-9a-f]{4}|\\U[0-9a-f]{8}|[^\x00-\xff]")
# A type with a description is represented by its `repr`. That can contain the address of a default factory, or type
# arguments, whose spelling depends on the Python.
_UNSTABLE_REPR: Final = re.compile(r" at 0x|\(cls=[\w.<>]+\[")


def fingerprint(root: inspect.Type) -> bytes:
    return _Fingerprinter().digest(root)


def possible_fingerprints(root: inspect.Type) -> set[bytes] | None:
    """Returns each digest that some Python may have stored for a type, or None if they cannot be reproduced."""
    survey = _Fingerprinter()
    survey.digest(root)
    if survey.has_unstable_repr or len(survey.new_characters) > NEW_CHARACTERS_MAX:
        return None
    return {
        _Fingerprinter(known_characters).digest(root)
        for count in range(len(survey.new_characters) + 1)
        for known_characters in combinations(survey.new_characters, count)
    }


class _Fingerprinter:
    """Computes digests like a Python that knows the characters of Unicode 14 and `known_characters`."""

    def __init__(self, known_characters: Collection[str] = ()) -> None:
        self._known_characters = known_characters
        self.new_characters: set[str] = set()
        """The characters of the type that were added to Unicode after version 14, or may still be added."""
        self.has_unstable_repr = False

    def digest(self, root: inspect.Type) -> bytes:
        return blake2b(msgspec.json.encode(self._canonical_form(root, ())), digest_size=FINGERPRINT_BYTES).digest()

    def _canonical_form(self, node: inspect.Type, ancestor_ids: tuple[int, ...]) -> Any:
        """Describes a type as JSON data."""
        if id(node) in ancestor_ids:
            return f"up {len(ancestor_ids) - ancestor_ids.index(id(node))}"
        child_forms = [self._canonical_form(child, (*ancestor_ids, id(node))) for _, child in child_types(node)]
        if isinstance(node, OBJECT_NODES):
            # A dataclass, a Struct and a TypedDict with the same fields have the same bytes.
            fields = sorted(
                [field.encode_name, form, field.required] for field, form in zip(node.fields, child_forms, strict=True)
            )
            return ["object", fields, self._repr(getattr(node, "tag", None)), getattr(node, "tag_field", None)]
        if isinstance(node, inspect.UnionType):
            return ["union", sorted(child_forms, key=msgspec.json.encode)]
        if isinstance(node, inspect.EnumType):
            return ["enum", sorted(self._repr(member.value) for member in node.cls)]
        if isinstance(node, inspect.LiteralType):
            return ["literal", sorted(map(self._repr, node.values))]
        if isinstance(node, inspect.Metadata) and _UNSTABLE_REPR.search(repr(node)):
            self.has_unstable_repr = True
        constraints = [
            [name, self._repr(value)]
            for name in node.__struct_fields__
            if name not in ("item_type", "item_types", "key_type", "value_type")
            and (value := getattr(node, name)) is not None
        ]
        return [type(node).__name__.removesuffix("Type").lower(), child_forms, constraints]

    def _repr(self, value: object) -> str:
        return _CHARACTER_OR_ESCAPE.sub(self._respell, repr(value))

    def _respell(self, match: re.Match[str]) -> str:
        text = match[0]
        if text == "\\\\":
            return text
        character = text if len(text) == 1 else chr(int(text[2:], 16))
        if unicode_14.is_printable(character) or character in self._known_characters:
            return character
        if character.isprintable() or unicodedata.category(character) == "Cn":
            self.new_characters.add(character)
        return ascii(character)[1:-1]

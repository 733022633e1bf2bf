"""Validates and normalizes the names, labels and other arguments that users pass."""

import json
import re
from collections.abc import Collection, Iterable
from contextlib import suppress
from hashlib import sha256
from typing import Any, Final
from urllib.parse import quote, unquote
from zlib import crc32

SPACE_NAME: Final = re.compile(r"[A-Za-z0-9~][A-Za-z0-9._:~-]{0,127}\Z")
SPACE_NAME_CHARS_MAX: Final = 128
SHORTENED_KEPT_CHARS: Final = 94  # followed by the mark and 32 hex digits of a digest
SHORTENED_MARK: Final = "~~"  # escaping never produces two tildes in a row
_SIMPLE_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,127}\Z")
_THROUGH_SEPARATOR: Final = re.compile(r"[^:.-]*[:.-]")
LABEL_CHARS_MAX: Final = 128


def ensure_list(values: Any) -> list[Any]:
    """Returns `values` as a list. Users may pass a single name, number or handle where a list is expected."""
    return [values] if isinstance(values, str) or not isinstance(values, Iterable) else list(values)


def common_prefix(names: Collection[str]) -> str:
    """Returns the longest prefix of all names. Python 3.15 deprecates `os.path.commonprefix`."""
    first, last = min(names, default=""), max(names, default="")
    return next((first[:position] for position, char in enumerate(first) if char != last[position]), first)


def name_group(name: str) -> str:
    """Returns the beginning of a name through its first `:`, `-` or `.`, or the whole name. Apply depends on it."""
    match = _THROUGH_SEPARATOR.match(name)
    return name if match is None else match[0]


def encode_program_name(name: str, chars_max: int) -> str:
    """Converts a program's name to the form that is stored with its changes.

    Characters other than printable ASCII are percent-encoded. A name that is too long is truncated and ends in a
    checksum, so that different names remain different.
    """
    encoded = re.sub(r"[^ -~]+", lambda match: quote(match[0], errors="surrogateescape"), name)
    return encoded if len(encoded) <= chars_max else f"{encoded[: chars_max - 9]}~{crc32(encoded.encode()):08x}"


def to_json_pointer(path: str) -> str:
    """Returns the JSON pointer (RFC 6901) of a field that the user wrote as `players/ann/gold`."""
    return path if path in ("", "/") or path.startswith("/") else f"/{path}"


def split_paths(only: str | Iterable[str]) -> list[str]:
    """Returns the distinct paths of a rollback's `only`, sorted. It also accepts the text that `join_paths` returns."""
    paths = set()
    for text in [only] if isinstance(only, str) else only:
        items = [text]
        if text.startswith('["'):
            with suppress(ValueError, RecursionError):
                items = json.loads(text)
        paths.update(items if all(isinstance(item, str) for item in items) else [text])
    return sorted(paths)


def join_paths(only: str | Iterable[str]) -> str:
    """Returns `only` as the one text that log entries, events and responses have for it.

    >>> join_paths(["gold"]), join_paths(["items", "gold"])
    ('gold', '["gold", "items"]')
    """
    paths = split_paths(only)
    return paths[0] if len(paths) == 1 else json.dumps(paths, ensure_ascii=False)


def describe_paths(only: str | Iterable[str]) -> str:
    return ", ".join(split_paths(only))


def pointer_to_star(pointer: str) -> str | None:
    """Returns the part of a JSON pointer that ends with its first `*` segment, or None if it has no such segment."""
    parent, star, _ = f"{pointer}/".partition("/*/")
    return f"{parent}/*" if star else None


def check_seconds(**arguments: float) -> None:
    """Raises TypeError, with the argument's name, for any value that is not a number, such as a string or timedelta."""
    for name, value in arguments.items():
        if not isinstance(value, int | float):
            raise TypeError(f"{name} must be a number of seconds, got {value!r:.80}")


def check_prefix(prefix: str | None, allows_all: bool, noun: str = "space") -> str | None:
    """Returns the prefix of a destructive call, which is empty if only `all=True` was passed.

    Raises ValueError for an empty prefix without it, which is usually a variable that was not set.
    """
    if prefix == "" and not allows_all:
        raise ValueError(f"an empty prefix selects every {noun}; pass all=True if that is intended")
    return "" if prefix is None and allows_all else prefix


def is_space_name(name: str) -> bool:
    return SPACE_NAME.match(name) is not None


def is_simple_name(name: str) -> bool:
    """Checks the name of a route, version or repair, which cannot contain `:` or `~`."""
    return _SIMPLE_NAME.match(name) is not None


def space_name(key: str | bytes) -> str:
    """Returns a valid space name for any non-empty key. Different keys get different names.

    `~` and the UTF-8 bytes that a name cannot contain become `~XX`. A result of more than 128 characters is shortened
    and ends in a digest of the key. The Go and JavaScript clients compute the same names.

    >>> lastgood.space_name("user:42"), lastgood.space_name("ann@example.org")
    ('user:42', 'ann~40example.org')
    """
    if not isinstance(key, str | bytes):
        raise TypeError(f"a key must be a string or bytes, got {key!r:.80}")
    if not key:
        raise ValueError("a key must not be empty")
    key_bytes = key.encode() if isinstance(key, str) else key
    name = re.sub(rb"\A[._:-]|[^A-Za-z0-9._:-]", lambda match: b"~%02X" % ord(match[0]), key_bytes).decode()
    if len(name) <= SPACE_NAME_CHARS_MAX:
        return name
    return name[:SHORTENED_KEPT_CHARS] + SHORTENED_MARK + sha256(key_bytes).hexdigest()[:32]


def space_key(name: str) -> str | None:
    """Reverses `space_name`. Returns None if the name was shortened, or is not the name of any text key.

    >>> lastgood.space_key("ann~40example.org")
    'ann@example.org'
    """
    key = unquote(name.replace("~", "%"))
    return key if is_space_name(name) and space_name(key) == name else None


def is_label(label: str) -> bool:
    """Checks a label: 1 to 128 printable characters, no leading `@`, not all digits."""
    return 0 < len(label) <= LABEL_CHARS_MAX and label[0] != "@" and not label.isdigit() and label.isprintable()

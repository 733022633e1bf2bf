"""Keeps the optional escapes of stored JSON. Libraries differ in them, and normalizing them would rewrite the state."""

import re
from typing import Final

import msgspec

_ESCAPE: Final = re.compile(rb"\\u[dD][89abAB]..\\u....|\\u....|\\.")
_ONLY_IN_STRINGS: Final = "<>&/'="  # so they can be replaced without parsing, as can all non-ASCII characters


def with_escapes_of(stored_text: bytes, text: bytes) -> bytes:
    """Escapes those characters of the JSON `text` that `stored_text` always escapes."""
    if b"\\u" not in stored_text and b"\\/" not in stored_text:
        return text
    escapes = {
        msgspec.json.decode(b'"%b"' % escape): escape.decode() for escape in sorted(set(_ESCAPE.findall(stored_text)))
    }
    optionally_escaped = {
        character for character in escapes if character in _ONLY_IN_STRINGS or not character.isascii()
    }
    always_escaped = optionally_escaped.difference(_ESCAPE.sub(b"", stored_text).decode())
    if not always_escaped:
        return text
    pattern = f"[{re.escape(''.join(sorted(always_escaped)))}]"
    return re.sub(pattern, lambda match: escapes[match[0]], text.decode()).encode()

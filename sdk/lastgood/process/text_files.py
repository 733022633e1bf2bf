"""Reads small handwritten files, such as settings and tokens, in the encodings that editors and shells produce."""

import json
from os import PathLike
from typing import Final

ENCODING_PREFIX_BYTES: Final = 4
SMALL_FILE_BYTES_MAX: Final = 1 << 20


def read_small_file(path: str | PathLike[str]) -> bytes:
    """Reads a file of settings or a token. Raises OSError, or ValueError if it is too large, as an endless pipe is."""
    with open(path, "rb") as file:
        raw = file.read(SMALL_FILE_BYTES_MAX + 1)
    if len(raw) > SMALL_FILE_BYTES_MAX:
        raise ValueError(f"the file exceeds the limit of {SMALL_FILE_BYTES_MAX} bytes")
    return raw


def detect_encoding(first_bytes: bytes | bytearray) -> str:
    """Returns the codec of a text from its first four bytes. That codec removes any byte order mark."""
    encoding = json.detect_encoding(first_bytes[:ENCODING_PREFIX_BYTES])
    return "utf-8-sig" if encoding == "utf-8" else encoding  # a pipe may have delivered only a part of the mark


def encoding_name(encoding: str) -> str:
    """Returns the name of a detected encoding for messages, such as UTF-16."""
    return "-".join(encoding.upper().split("-")[:2])


def decode_text(raw: bytes) -> str:
    """Decodes UTF-8, UTF-16 or UTF-32, with or without a byte order mark. Line endings become `\\n`.

    Raises a ValueError that explains the remedy. It never quotes the text, which may contain a token.
    """
    encoding = detect_encoding(raw)
    try:
        text = raw.decode(encoding)
    except UnicodeDecodeError as error:
        raise ValueError(f"byte {error.start} is not {encoding_name(encoding)}; save the file as UTF-8") from None
    if "\0" in text:
        raise ValueError("the file contains NUL bytes; save the file as UTF-8")
    return text.replace("\r\n", "\n").replace("\r", "\n")

"""Buffers a script's response without its `steps`, which most scripts send back unchanged. No I/O."""

from __future__ import annotations

import re
from itertools import accumulate
from typing import Final

UNFILTERED_BYTES_MAX: Final = 2 << 20  # a shorter line is kept whole, which is faster
BYTES_PER_SCAN: Final = 64 << 10  # at once
_TOKEN: Final = re.compile(rb'"[^"]*"?|[\[\]{}]')
_STEPS: Final = re.compile(rb'[{,]\s*"steps"\s*:\s*\[\Z')
_DEEPER: Final = {ord("["): 1, ord("{"): 1, ord("]"): -1, ord("}"): -1}
_NO_BRACKETS: Final = bytes(byte for byte in range(256) if byte not in _DEEPER)


class LineBuffer:
    """Collects a line of JSON that arrives in pieces. In a long line, the member `steps` becomes an empty list."""

    def __init__(self, unfiltered_bytes_max: int = UNFILTERED_BYTES_MAX) -> None:
        self._unfiltered_bytes_max = unfiltered_bytes_max
        self._filtered, self._unscanned = bytearray(), bytearray()
        self._depth = 0
        self._open = b""  # at the end of what was scanned: a quotation mark within a text, maybe with a backslash
        self._is_dropping = False

    def __len__(self) -> int:
        return len(self._filtered) + len(self._unscanned)

    def add(self, piece: bytes) -> None:
        self._unscanned += piece
        if self._filtered or len(self._unscanned) > self._unfiltered_bytes_max:
            for start in range(0, len(self._unscanned), BYTES_PER_SCAN):
                self._scan(bytes(self._unscanned[start : start + BYTES_PER_SCAN]))
            self._unscanned.clear()

    def content(self) -> bytearray:
        return self._filtered or self._unscanned

    def _scan(self, piece: bytes) -> None:
        plain, shift = (self._open + piece).replace(b"\\\\", b"__").replace(b'\\"', b"__"), len(self._open)
        parts = plain.split(b'"')
        self._open = b"" if len(parts) % 2 else b'"\\' if plain.endswith(b"\\") else b'"'
        brackets = b"".join(parts[::2]).translate(None, _NO_BRACKETS)
        depths = [*accumulate(map(_DEEPER.__getitem__, brackets), initial=self._depth)]
        start = 0
        for token in _TOKEN.finditer(plain) if min(depths) < 2 else ():  # else it is all within one member
            deeper, at = _DEEPER.get(token[0][0], 0), token.start() - shift
            self._depth += deeper
            if (deeper, self._depth) == (1, 2):
                self._filtered += piece[start : at + 1]
                start, self._is_dropping = at + 1, _STEPS.search(self._filtered[-64:]) is not None
            elif self._is_dropping and self._depth == 1:
                start, self._is_dropping = at, False
        self._depth = depths[-1]
        if not self._is_dropping:
            self._filtered += piece[start:]

"""Buffers a script's response without its `steps`, which most scripts send back unchanged. No I/O.

The `steps` are the past states of a space that a repair script receives, and can be much larger than the rest.
"""

import re
from itertools import accumulate
from typing import Final

UNFILTERED_BYTES_MAX: Final = 2 << 20  # a line up to this size keeps its steps, which is faster
BYTES_PER_SCAN: Final = 64 << 10
KEY_LOOKBACK_BYTES: Final = 64  # how far before a bracket the key `steps` is searched for
_STRING_OR_BRACKET: Final = re.compile(rb'"[^"]*"?|[\[\]{}]')
_START_OF_STEPS: Final = re.compile(rb'[{,]\s*"steps"\s*:\s*\[\Z')
_DEPTH_CHANGES: Final = {ord("["): 1, ord("{"): 1, ord("]"): -1, ord("}"): -1}
_NON_BRACKETS: Final = bytes(byte for byte in range(256) if byte not in _DEPTH_CHANGES)


class LineBuffer:
    """Collects a line of JSON that arrives in pieces. In a long line, the member `steps` becomes an empty list."""

    def __init__(self, unfiltered_bytes_max: int = UNFILTERED_BYTES_MAX) -> None:
        self._unfiltered_bytes_max = unfiltered_bytes_max
        self._filtered = bytearray()
        self._unscanned = bytearray()
        self._depth = 0  # 1 in the top-level object, and 2 or more within the brackets of one of its members
        # If the last piece ended inside a string, this is a quotation mark, followed by any pending backslash.
        self._open_string = b""
        self._is_in_steps = False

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
        """Appends a piece to the filtered line, except for the bytes between the brackets of `steps`."""
        prefix_length = len(self._open_string)
        # With the escapes masked, every quotation mark begins or ends a string.
        masked_json = (self._open_string + piece).replace(b"\\\\", b"__").replace(b'\\"', b"__")
        parts = masked_json.split(b'"')
        ends_in_string = len(parts) % 2 == 0
        if ends_in_string:
            self._open_string = b'"\\' if masked_json.endswith(b"\\") else b'"'
        else:
            self._open_string = b""
        outside_strings = b"".join(parts[::2])
        brackets = outside_strings.translate(None, _NON_BRACKETS)
        depths = [*accumulate(map(_DEPTH_CHANGES.__getitem__, brackets), initial=self._depth)]

        copy_from = 0
        if min(depths) < 2:  # otherwise the whole piece is within one member
            for token in _STRING_OR_BRACKET.finditer(masked_json):
                depth_change = _DEPTH_CHANGES.get(masked_json[token.start()], 0)
                offset = token.start() - prefix_length
                self._depth += depth_change
                opens_member = depth_change == 1 and self._depth == 2
                if opens_member:
                    self._filtered += piece[copy_from : offset + 1]
                    copy_from = offset + 1
                    self._is_in_steps = _START_OF_STEPS.search(self._filtered[-KEY_LOOKBACK_BYTES:]) is not None
                elif self._is_in_steps and self._depth == 1:
                    copy_from = offset
                    self._is_in_steps = False
        self._depth = depths[-1]
        if not self._is_in_steps:
            self._filtered += piece[copy_from:]

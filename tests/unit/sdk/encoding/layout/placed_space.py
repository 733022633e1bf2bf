"""An in-memory space for tests of the layout of states."""

from itertools import pairwise

from lastgood.encoding.frame import Kind, Memento
from lastgood.encoding.layout import placing
from lastgood.encoding.layout.placing import decode_layout, lay_out_state

PAGE = 4096


class Space:
    """Applies the writes of `place` as a node does, and checks the result of each save."""

    def __init__(self, **options) -> None:
        self.content, self.placed, self.options = bytearray(), None, options

    def save(self, payload: bytes, note: bytes | None = None) -> int:
        """Returns the number of bytes that the undo log needs for the writes."""
        memento = Memento(kind=Kind.STRUCT, schema="game", version=1, fingerprint=bytes(16), payload=payload)
        placed, writes = lay_out_state(memento, PAGE, self.placed, note, **self.options)
        self.content = content = self.content[: placed.size].ljust(placed.size, b"\0")
        for offset, data in writes:
            assert data and offset + len(data) <= placed.size
            content[offset : offset + len(data)] = data
        self.placed = decode_layout(bytes(content))
        assert self.placed == placed and placed.memento == memento
        if len(payload) <= placing.CELLS_PAYLOAD_BYTES_MAX:
            assert placed.size <= len(payload) * 1.5 + PAGE
        return sum(24 + len(data) for _, data in writes)

    def spare_bytes(self) -> set[int]:
        spans = [(0, len(self.placed.header)), *sorted(self.placed.runs), (len(self.content), 0)]
        return {byte for (start, length), (stop, _) in pairwise(spans) for byte in self.content[start + length : stop]}

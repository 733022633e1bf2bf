"""Undoes archived changes by writing their before-images into a state.

A change consists of `ranges`, which are packed RANGE rows, and `images`, their concatenated before-images. The ranges
are undone in reverse order, and each is checked against the CRC of the bytes that the change wrote.
"""

from collections.abc import Callable

from isal.isal_zlib import crc32

from lastgood_server.node.archive.deltas import CorruptDelta
from lastgood_server.node.archive.step import CHECK_MASK, RANGE, UNCHECKED
from lastgood_server.node.pages.digest import Buffer


def undo_in_prefix(state: memoryview, ranges: bytes, images: bytes) -> None:
    """Undoes one change in the leading bytes of a state. Raises CorruptDelta."""
    image_stop = len(images)
    for offset, length, image_bytes, check in reversed([*RANGE.iter_unpack(ranges)]):
        target = state[offset : offset + length]
        image_start = image_stop - image_bytes
        bytes_in_prefix = len(target)
        if bytes_in_prefix == length and check != UNCHECKED and crc32(target) & CHECK_MASK != check:
            raise CorruptDelta(f"the {length} bytes at offset {offset} do not match their checksum")
        image = images[image_start:image_stop]
        target[:] = image if image_bytes == bytes_in_prefix else image[:bytes_in_prefix].ljust(bytes_in_prefix, b"\0")
        image_stop = image_start


class UndoBuffer:
    """Undoes changes to a state of any size, on copies of the affected pages. `read` returns an original page."""

    def __init__(self, read: Callable[[int], Buffer], page_size: int) -> None:
        self.pages: dict[int, bytearray] = {}  # the pages that may differ from the original state
        self._read = read
        self._page_size = page_size

    def undo(self, ranges: bytes, images: bytes) -> set[int]:
        """Undoes one change, and returns the pages that it touched. Raises CorruptDelta or CorruptSlot."""
        touched_pages: set[int] = set()
        image_stop = len(images)
        for offset, length, image_bytes, check in reversed([*RANGE.iter_unpack(ranges)]):
            image = images[image_stop - image_bytes : image_stop].ljust(length, b"\0")
            restored_bytes = 0
            crc = 0
            while restored_bytes < length:
                page, page_offset = divmod(offset + restored_bytes, self._page_size)
                if page not in self.pages:
                    self.pages[page] = bytearray(self._read(page))
                target = memoryview(self.pages[page])[page_offset : page_offset + length - restored_bytes]
                crc = crc32(target, crc)
                target[:] = image[restored_bytes : restored_bytes + len(target)]
                restored_bytes += len(target)
                touched_pages.add(page)
            if check not in (UNCHECKED, crc & CHECK_MASK):
                raise CorruptDelta(f"the {length} bytes at offset {offset} do not match their checksum")
            image_stop -= image_bytes
        return touched_pages

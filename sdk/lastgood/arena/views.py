"""Typed views of an arena's bytes, without copies."""

import mmap
import struct
from math import prod
from typing import Any

import numpy as np
import numpy.typing as npt


def typed_view(
    memory: mmap.mmap | npt.NDArray[np.uint8],
    size: int,
    offset: int,
    dtype: npt.DTypeLike,
    count: int | tuple[int, ...],
) -> npt.NDArray[Any]:
    """Returns an array of `count` elements (or of that shape) at `offset`. Raises ValueError as `check_view` does."""
    check_view(size, offset, dtype, count)
    shape = (count,) if isinstance(count, int) else count
    return np.frombuffer(memory, dtype=dtype, count=prod(shape), offset=offset).reshape(shape)


def check_view(size: int, offset: int, dtype: npt.DTypeLike, count: int | tuple[int, ...]) -> int:
    """Returns the size of an array in bytes. Raises ValueError if it ends beyond `size` or holds Python objects."""
    element_type = np.dtype(dtype)
    shape = (count,) if isinstance(count, int) else count
    if element_type.hasobject:
        raise ValueError(f"{element_type} holds Python objects, which cannot be stored in an arena")
    if any(length < 0 for length in shape) or element_type.itemsize == 0:
        raise ValueError(f"cannot create an array of shape {shape} with elements of {element_type.itemsize} bytes")
    total_bytes = prod(shape) * element_type.itemsize
    if offset < 0 or offset + total_bytes > size:
        raise ValueError(f"{total_bytes} bytes at {offset} do not fit into {size}")
    return total_bytes


class Record:
    """Fields at a fixed offset, in a `struct` layout. Writing them is not atomic: see `LocalArena.steady`."""

    __slots__ = ("_layout", "_memory", "_offset")

    def __init__(self, memory: memoryview, offset: int, layout: str) -> None:
        self._layout = struct.Struct(layout)
        if offset < 0 or offset + self._layout.size > len(memory):
            raise ValueError(f"{self._layout.size} bytes at {offset} do not fit into {len(memory)}")
        self._memory = memory
        self._offset = offset

    def get(self) -> tuple[Any, ...]:
        """Returns the values of all fields."""
        return self._layout.unpack_from(self._memory, self._offset)

    def set(self, *values: Any) -> None:
        """Sets all fields. Raises struct.error for values that do not fit."""
        self._layout.pack_into(self._memory, self._offset, *values)

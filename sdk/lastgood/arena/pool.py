"""Allocates *frames*: slots for one page each, in a file that the owner of an arena and its readers map.

A frame that is in use is never overwritten. Frame 0 contains zeros and represents every page that was never written.
The most recently freed frame is reused first, so the file's disk space grows only to the peak usage.
"""

import mmap
import os
from collections.abc import Sequence
from typing import Final

import numpy as np
import numpy.typing as npt

from lastgood.arena.errors import ArenaDamaged, ArenaFull

GROW_BYTES: Final = 1 << 20

Frames = npt.NDArray[np.uint32]


class FramePool:
    """Allocates frames in the file `fd`, at most `frames_max`. The caller closes `fd`. Not thread-safe."""

    def __init__(self, fd: int, page_size: int, frames_max: int, highest_used_frame: int = 0) -> None:
        """Preserves the file's frames up to `highest_used_frame`, and releases the disk space of the others."""
        self.fd = fd
        self.page_size = page_size
        self.frames_max = frames_max
        os.ftruncate(fd, (highest_used_frame + 1) * page_size)
        os.ftruncate(fd, frames_max * page_size)  # sparse: only `_grow` allocates disk space
        self.memory = mmap.mmap(fd, frames_max * page_size)
        self.view = memoryview(self.memory)
        self.frames: npt.NDArray[np.uint8] = np.frombuffer(self.memory, dtype=np.uint8).reshape(frames_max, page_size)
        self._free_frames: list[int] = []
        self._is_allocated = bytearray()
        """1 for each frame that is in use."""
        self._capacity = 0  # the number of frames that have disk space
        self._grow(1)
        self.frames[0] = 0  # a power failure may have left arbitrary bytes
        self._free_frames.clear()
        self._free_frames.extend(range(self._capacity - 1, 0, -1))

    def reserve(self, used_frames: npt.NDArray[np.uint32]) -> None:
        """Marks exactly `used_frames` as allocated, after a restart. Raises ArenaFull or ArenaDamaged."""
        highest_frame = int(used_frames.max(initial=0))
        if highest_frame >= self._capacity:
            self._grow(highest_frame + 1 - self._capacity)
        reference_counts = np.bincount(used_frames, minlength=self._capacity)
        reference_counts[0] = 1
        if reference_counts.max() > 1:
            raise ArenaDamaged(f"the index assigns frame {reference_counts.argmax()} to {reference_counts.max()} pages")
        self._is_allocated = bytearray(reference_counts.astype(np.uint8))
        self._free_frames = np.flatnonzero(reference_counts == 0)[::-1].tolist()

    def content(self, frame: int) -> memoryview:
        """Returns the bytes of a frame, without a copy."""
        return self.view[frame * self.page_size : (frame + 1) * self.page_size]

    def allocate_one(self) -> int:
        """Allocates a frame. Raises ArenaFull if the file cannot grow."""
        if not self._free_frames:
            self._grow(1)
        frame = self._free_frames.pop()
        self._is_allocated[frame] = 1
        return frame

    def allocate(self, count: int) -> Frames:
        """Allocates `count` frames, in ascending order. Raises ArenaFull, and allocates none, if the file
        cannot grow.
        """
        if count > len(self._free_frames):
            self._grow(count - len(self._free_frames))
        frames = np.array(self._free_frames[len(self._free_frames) - count :], dtype=np.uint32)
        del self._free_frames[len(self._free_frames) - count :]
        frames.sort()
        np.frombuffer(self._is_allocated, dtype=np.uint8)[frames] = 1
        return frames

    def free(self, frames: Sequence[int]) -> None:
        """Frees frames other than 0. A double free raises RuntimeError, because two pages would share the frame."""
        is_allocated = self._is_allocated
        free_frames = self._free_frames
        for frame in filter(None, frames):
            if not is_allocated[frame]:
                raise RuntimeError(f"frame {frame} of the arena is freed twice")
            is_allocated[frame] = 0
            free_frames.append(frame)

    def _grow(self, count: int) -> None:
        """Preallocates disk space, so that a full disk raises ArenaFull here instead of SIGBUS at the first write."""
        frames_min = max(1, GROW_BYTES // self.page_size)
        stop = min(self.frames_max, self._capacity + max(count, frames_min))
        if stop - self._capacity < count:
            raise ArenaFull(f"{self.frames_max} frames of {self.page_size} bytes are in use")
        start = self._capacity
        try:
            os.posix_fallocate(self.fd, start * self.page_size, (stop - start) * self.page_size)
        except OSError as error:
            raise ArenaFull(f"cannot allocate {(stop - start) * self.page_size} more bytes: {error}") from error
        self._capacity = stop
        self._is_allocated.extend(bytes(stop - start))
        self._free_frames[:0] = range(stop - 1, start - 1, -1)  # older frames are used first

"""Injects disk and wall clock faults into a running process, by a preloaded library and a shared page.

    library = build(folder)                      # gcc, once
    page = ShimPage(folder / "n1.page")
    environ |= page.environment(library, data)   # of the process
    page.fail_syncs(errno.EIO)

Calls by anything that goes through libc are seen, LMDB's own syncs too; only files below the data folder are touched.
The monotonic clock stays true: elections and time-outs must not notice a wall clock that lies.
"""

from __future__ import annotations

import errno
import mmap
import shutil
import struct
import subprocess
import time
from pathlib import Path
from typing import Final

SOURCE: Final = Path(__file__).with_name("shim.c")
# sync_errno write_errno sync_delay_us wall_shift_ns wall_rate wall_anchor_ns syncs sync_errors write_errors
LAYOUT: Final = struct.Struct("=iiqqdqQQQ")
PAGE_BYTES: Final = 4096
COUNTERS_AT: Final = LAYOUT.size - 24


class ShimError(Exception):
    """The library could not be built."""


def build(folder: Path) -> Path:
    """Compiles the library into `folder`. Raises ShimError that says what is missing."""
    compiler = shutil.which("gcc") or shutil.which("cc")
    if compiler is None:
        raise ShimError("no C compiler (gcc)")
    library = folder / "shim.so"
    command = [compiler, "-shared", "-fPIC", "-O2", "-o", str(library), str(SOURCE), "-ldl"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode != 0:
        raise ShimError(f"{compiler} fails: {done.stderr.strip()[:300]}")
    return library


class ShimPage:
    """The page of one node. Lives in a file of its own, so that a restarted process finds what holds."""

    def __init__(self, path: Path) -> None:
        self._path = path
        path.write_bytes(bytes(PAGE_BYTES))
        with open(path, "r+b") as file:
            self._page = mmap.mmap(file.fileno(), PAGE_BYTES)
        self._sync_errno = 0
        self._write_errno = 0
        self._delay_us = 0
        self._shift_ns = 0
        self._rate = 1.0
        self._anchor_ns = 0
        self._write()

    def environment(self, library: Path, data: str) -> dict[str, str]:
        """Variables of the process whose data folder is `data`."""
        return {
            "LD_PRELOAD": str(library),
            "LASTGOOD_SHIM_PAGE": str(self._path),
            "LASTGOOD_SHIM_FOLDER": str(data),
        }

    # ------------------------------------------------------------------ disk

    def fail_syncs(self, number: int = errno.EIO) -> None:
        """Every fsync and fdatasync fails with this errno; 0 = none."""
        self._sync_errno = number
        self._write()

    def fail_writes(self, number: int = errno.EIO) -> None:
        """Every write fails with this errno; 0 = none."""
        self._write_errno = number
        self._write()

    def slow_syncs(self, seconds: float) -> None:
        """Every sync takes this much longer."""
        self._delay_us = round(seconds * 1e6)
        self._write()

    @property
    def sync_errors(self) -> int:
        """How many syncs have been failed."""
        return self._counters()[1]

    @property
    def syncs(self) -> int:
        """How many syncs were asked for."""
        return self._counters()[0]

    # ------------------------------------------------------------------ clock

    def wall_clock(self, *, shift_s: float = 0.0, rate: float = 1.0) -> None:
        """Jumps to `shift_s` beside the true time, and goes on at `rate` times its speed."""
        self._shift_ns, self._rate, self._anchor_ns = round(shift_s * 1e9), rate, time.time_ns()
        self._write()

    def clear(self) -> None:
        """All is as it should be again; counters stay."""
        self._sync_errno = self._write_errno = self._delay_us = 0
        self.wall_clock()

    def close(self) -> None:
        self._page.close()

    def _counters(self) -> tuple[int, int, int]:
        counted: tuple[int, int, int] = struct.unpack_from("=QQQ", self._page, COUNTERS_AT)
        return counted

    def _write(self) -> None:
        row = LAYOUT.pack(
            self._sync_errno,
            self._write_errno,
            self._delay_us,
            self._shift_ns,
            self._rate,
            self._anchor_ns,
            0,
            0,
            0,
        )
        self._page[:COUNTERS_AT] = row[:COUNTERS_AT]

"""Injects disk and wall clock faults into a running process, through a preloaded library (the *shim*).

    library = build_shim(directory)
    page = ShimPage(directory / "n1.page")
    environ |= page.environment(library, data_directory)   # start the process with this environment
    page.fail_syncs(errno.EIO)

The shim intercepts calls to libc, including the syncs of LMDB, and affects only files in the data directory. It leaves
the monotonic clock unchanged, because elections and timeouts must not be affected by a wrong wall clock.
"""

import errno
import mmap
import shutil
import struct
import subprocess
import time
from pathlib import Path
from typing import Final

SOURCE: Final = Path(__file__).with_name("shim.c")
# The layout of `struct page` in shim.c. The shim increments the last three fields.
# sync_errno write_errno sync_delay_us wall_shift_ns wall_rate wall_anchor_ns syncs sync_errors write_errors
LAYOUT: Final = struct.Struct("=iiqqdqQQQ")
PAGE_BYTES: Final = 4096
COUNTERS_OFFSET: Final = LAYOUT.size - 24


class ShimError(Exception):
    """The library could not be built."""


def build_shim(directory: Path) -> Path:
    """Compiles the library into `directory` and returns its path. Raises ShimError."""
    compiler = shutil.which("gcc") or shutil.which("cc")
    if compiler is None:
        raise ShimError("no C compiler (gcc)")
    library = directory / "shim.so"
    command = [compiler, "-shared", "-fPIC", "-O2", "-o", str(library), str(SOURCE), "-ldl"]
    process = subprocess.run(command, capture_output=True, text=True, check=False)
    if process.returncode != 0:
        raise ShimError(f"{compiler} fails: {process.stderr.strip()[:300]}")
    return library


class ShimPage:
    """The shared memory page that controls one node's shim. It is backed by a file, so faults survive a restart."""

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
        self._publish_settings()

    def environment(self, library: Path, data_directory: str) -> dict[str, str]:
        """Returns the environment variables that load the shim into a node's process."""
        return {
            "LD_PRELOAD": str(library),
            "LASTGOOD_SHIM_PAGE": str(self._path),
            "LASTGOOD_SHIM_FOLDER": str(data_directory),
        }

    # ------------------------------------------------------------------ disk

    def fail_syncs(self, error_number: int = errno.EIO) -> None:
        """Makes every fsync and fdatasync fail with this errno. 0 ends the fault."""
        self._sync_errno = error_number
        self._publish_settings()

    def fail_writes(self, error_number: int = errno.EIO) -> None:
        """Makes every write fail with this errno. 0 ends the fault."""
        self._write_errno = error_number
        self._publish_settings()

    def slow_syncs(self, seconds: float) -> None:
        """Delays every sync by this many seconds."""
        self._delay_us = round(seconds * 1e6)
        self._publish_settings()

    @property
    def sync_errors(self) -> int:
        """The number of syncs that the shim has made fail."""
        _, sync_errors, _ = self._counters()
        return sync_errors

    @property
    def syncs(self) -> int:
        """The number of syncs that the process has attempted."""
        syncs, _, _ = self._counters()
        return syncs

    # ------------------------------------------------------------------ clock

    def wall_clock(self, *, shift_s: float = 0.0, rate: float = 1.0) -> None:
        """Offsets the wall clock by `shift_s` from the true time, and lets it run at `rate` times the true speed."""
        self._shift_ns = round(shift_s * 1e9)
        self._rate = rate
        self._anchor_ns = time.time_ns()
        self._publish_settings()

    def clear(self) -> None:
        """Ends all faults, without resetting the counters."""
        self._sync_errno = 0
        self._write_errno = 0
        self._delay_us = 0
        self.wall_clock()

    def close(self) -> None:
        self._page.close()

    def _counters(self) -> tuple[int, int, int]:
        counters: tuple[int, int, int] = struct.unpack_from("=QQQ", self._page, COUNTERS_OFFSET)
        return counters

    def _publish_settings(self) -> None:
        packed = LAYOUT.pack(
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
        self._page[:COUNTERS_OFFSET] = packed[:COUNTERS_OFFSET]

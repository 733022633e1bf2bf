"""Loads the certificate authorities with which a client verifies nodes, and reloads them when they change."""

import os
import ssl
from typing import Final

type FileVersion = tuple[int, int, int] | None
"""A file's inode, size and modification time in nanoseconds, or None if the file is inaccessible."""

_SYSTEM_AUTHORITIES: Final = True
"""The `ssl` argument that makes aiohttp trust the system's certificate authorities."""


class TrustStore:
    """The certificate authorities against which nodes are verified: those of the system, or those in a PEM file.

    The file is reloaded when it changes, so that a new authority reaches clients that run for months. If the new file
    is unusable, the old authorities remain in effect until it changes again.
    """

    __slots__ = ("_context", "_file_version", "cafile")

    def __init__(self, cafile: str | None) -> None:
        self.cafile = cafile
        self._context: ssl.SSLContext | None = None
        self._file_version: FileVersion = None

    def open(self) -> None:
        """Loads the file. Raises OSError or ssl.SSLError, with the file's name in the message."""
        if self.cafile is None:
            return
        self._file_version = _file_version(self.cafile)
        try:
            self._context = ssl.create_default_context(cafile=self.cafile)
        except ssl.SSLError as error:
            raise type(error)(
                f"cafile {self.cafile}: {error.reason or error}; expected certificates in PEM format"
            ) from None
        except OSError as error:
            raise type(error)(error.errno, error.strerror, self.cafile) from None

    def current_ssl(self) -> ssl.SSLContext | bool:
        """Returns the `ssl` argument for a request. Call it each time, so that new connections use the current file."""
        if self.cafile is None or self._context is None:
            return _SYSTEM_AUTHORITIES
        version = _file_version(self.cafile)
        if version != self._file_version:
            self._file_version = version
            try:
                self._context = ssl.create_default_context(cafile=self.cafile)
            except OSError:  # This includes ssl.SSLError. The file may be partly written or briefly missing.
                pass
        return self._context


def _file_version(path: str) -> FileVersion:
    try:
        status = os.stat(path)
    except OSError:
        return None
    return status.st_ino, status.st_size, status.st_mtime_ns

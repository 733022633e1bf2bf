"""Loads the certificate authorities with which a client verifies nodes, and reloads them when they change."""

import os
import ssl
from collections.abc import Iterable
from typing import Final

type FileVersion = tuple[int, int, int] | None
"""A file's inode, size and modification time in nanoseconds, or None if the file is inaccessible."""

_SYSTEM_AUTHORITIES: Final = True
"""The `ssl` argument that makes aiohttp trust the system's certificate authorities."""


def create_tls_context(cafile: str | None = None) -> ssl.SSLContext:
    """Returns a client's context that trusts the authorities in `cafile`, or else those of the system.

    Python rejects an authority without the extension `keyUsage`, which openssl omits by default. That check is disabled
    if the user has named the authorities. Host names and chains are always verified.
    """
    context = ssl.create_default_context(cafile=cafile)
    if cafile or _has_authorities_in_environment():
        context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    return context


def _has_authorities_in_environment() -> bool:
    return bool(os.environ.get("SSL_CERT_FILE") or os.environ.get("SSL_CERT_DIR"))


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

    def open(self, urls: Iterable[str] = ()) -> None:
        """Loads the authorities for these endpoints. Raises OSError or ssl.SSLError, which names the file."""
        if self.cafile is None:
            # Loading the system's authorities takes tens of milliseconds, so clients without TLS skip it.
            if _has_authorities_in_environment() and any(url.startswith("https:") for url in urls):
                self._context = create_tls_context()
            return
        self._file_version = _file_version(self.cafile)
        try:
            self._context = create_tls_context(self.cafile)
        except ssl.SSLError as error:
            raise type(error)(
                f"cafile {self.cafile}: {error.reason or error}; expected certificates in PEM format"
            ) from None
        except OSError as error:
            raise type(error)(error.errno, error.strerror, self.cafile) from None

    def current_ssl(self) -> ssl.SSLContext | bool:
        """Returns the `ssl` argument for a request. Call it each time, so that new connections use the current file."""
        if self.cafile is None or self._context is None:
            return self._context or _SYSTEM_AUTHORITIES
        version = _file_version(self.cafile)
        if version != self._file_version:
            self._file_version = version
            try:
                self._context = create_tls_context(self.cafile)
            except OSError:  # This includes ssl.SSLError. The file may be partly written or briefly missing.
                pass
        return self._context


def _file_version(path: str) -> FileVersion:
    try:
        status = os.stat(path)
    except OSError:
        return None
    return status.st_ino, status.st_size, status.st_mtime_ns

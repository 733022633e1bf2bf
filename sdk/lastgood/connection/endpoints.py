"""Addresses of a cluster's nodes, the certificates to trust them by, and the token to send them."""

from __future__ import annotations

import os
import ssl
from collections.abc import Callable, Container, Iterable, Sequence
from functools import partial
from pathlib import Path
from typing import Final, TypeAlias
from urllib.parse import urlsplit

import aiohttp

from lastgood.api.operation import CLUSTER, FLEET
from lastgood.names import several

DEFAULT_PORT = 7801


def parse_endpoints(given: str | int | Iterable[str]) -> list[str]:
    """Returns base URLs without a trailing slash, in the given order, each once.

    `given` is one string (several separated by commas) or several. `host:port` means `http://host:port`, a port alone
    means this machine. Raises ValueError for an invalid address, and if there is none at all.
    """
    if isinstance(given, tuple) and len(given) == 2 and isinstance(given[1], int):  # as sockets use them
        given = f"{given[0]}:{given[1]}"
    texts = [part for text in several(given or ()) for part in str(text).split(",")]
    urls: list[str] = []
    for text in (text.strip() for text in texts):
        if not text:
            continue
        url = text if "://" in text else f"http://127.0.0.1:{text}" if text.isdigit() else f"http://{text}"
        parts = urlsplit(url)
        try:
            port = parts.port
        except ValueError as error:
            raise ValueError(f"{text!r} is not an endpoint: {error}") from None
        if parts.scheme not in ("http", "https") or not parts.hostname or parts.query or parts.path not in ("", "/"):
            raise ValueError(f"{text!r} is not an endpoint; use http://host:port or host:port")
        host = f"[{parts.hostname}]" if ":" in parts.hostname else parts.hostname
        if port is None and "://" not in text:
            port = DEFAULT_PORT
        base = f"{parts.scheme}://{host}" + (f":{port}" if port is not None else "")
        if base not in urls:
            urls.append(base)
    if not urls:
        raise ValueError("no endpoint given")
    return urls


def why_not(url: str, error: BaseException) -> str:
    """Says why `url` gave no connection or no answer, and what to do about it if that is known."""
    if isinstance(error, aiohttp.ClientConnectorCertificateError):
        refused = error.certificate_error
        reason = getattr(refused, "verify_message", "") or str(refused)
        return f"{url}: certificate verification failed: {reason}; specify the cluster's ca.pem (cafile, --cacert)"
    if isinstance(error, aiohttp.ClientConnectorError) and isinstance(error.os_error, ssl.SSLError):
        hint = (
            "; if the node does not use TLS, connect with http://"
            if error.os_error.reason == "WRONG_VERSION_NUMBER"
            else ""
        )
        return f"{url}: TLS: {error.os_error.reason or error.os_error}{hint}"
    if isinstance(error, aiohttp.WSServerHandshakeError) and error.status == 401:
        return f"{url}: 401, the token is missing or unknown (token, --token-file)"
    if isinstance(error, aiohttp.WSServerHandshakeError) and error.status in (400, 426):
        return f"{url}: {error.status}, a proxy does not forward WebSockets (the Upgrade and Connection headers)"
    if (
        isinstance(error, aiohttp.WSServerHandshakeError)
        and error.headers
        and error.headers.get("Server") != "lastgood"
    ):
        return f"{url}: {error.status}, from a proxy"
    if isinstance(error, aiohttp.ServerDisconnectedError) and url.startswith("http:"):
        return f"{url}: the connection closed without a response; if the node uses TLS, connect with https://"
    if isinstance(error, aiohttp.ClientConnectorDNSError):
        return f"{url}: the host name could not be resolved"
    if isinstance(error, aiohttp.ClientConnectorError) and error.os_error.errno:
        return f"{url}: {os.strerror(error.os_error.errno)}"  # "Connection refused": no program listens there
    return f"{url}: {str(error) or type(error).__name__}"


def _same(url: str) -> str:
    return url.rstrip("/").replace("://localhost", "://127.0.0.1")


class Endpoints:
    """Ring of base URLs, one of which is in use."""

    def __init__(self, urls: list[str]) -> None:
        self.urls = urls
        self._at = 0

    def __len__(self) -> int:
        return len(self.urls)

    @property
    def current(self) -> str:
        return self.urls[self._at]

    def advance(self, failed: str | None = None) -> None:
        """Selects the next URL. With `failed`, only if that is still the current one."""
        if failed is None or failed == self.current:
            self._at = (self._at + 1) % len(self.urls)

    def find(self, url: str) -> str | None:
        """Returns the listed URL that is the same as `url` (localhost and 127.0.0.1 are the same), or None."""
        return next((listed for listed in self.urls if _same(listed) == _same(url)), None)

    def prefer(self, url: str) -> None:
        """Makes a listed URL the current one."""
        self._at = self.urls.index(url)


# ------------------------------------------------------------ whom to trust


Stamp: TypeAlias = tuple[int, int, int] | None
"""Identifies one version of a file: inode, length, time of change in ns. None if the file can't be read."""

SYSTEM: Final = True
"""Makes aiohttp trust the system's authorities."""


class Trust:
    """Certificate authorities that nodes are checked by: the system's, or those in a PEM file.

    The file is read again when it has changed, so a new authority reaches clients that run for months. If the new file
    can't be used, the old authorities stay in force until the file changes again.
    """

    __slots__ = ("_context", "_stamp", "cafile")

    def __init__(self, cafile: str | None) -> None:
        self.cafile = cafile
        self._context: ssl.SSLContext | None = None
        self._stamp: Stamp = None

    def open(self) -> None:
        """Reads the file. Raises OSError or ssl.SSLError with the file's name."""
        if self.cafile is None:
            return
        self._stamp = _stamp(self.cafile)
        try:
            self._context = ssl.create_default_context(cafile=self.cafile)
        except ssl.SSLError as error:
            raise type(error)(
                f"cafile {self.cafile}: {error.reason or error}; expected certificates in PEM format"
            ) from None
        except OSError as error:
            raise type(error)(error.errno, error.strerror, self.cafile) from None

    def now(self) -> ssl.SSLContext | bool:
        """Returns the value for `ssl` of a request. Call it for each request: it counts for new connections."""
        if self.cafile is None or self._context is None:
            return SYSTEM
        stamp = _stamp(self.cafile)
        if stamp != self._stamp:
            self._stamp = stamp
            try:
                self._context = ssl.create_default_context(cafile=self.cafile)
            except OSError:  # ssl.SSLError is one: the file is half written, or missing for a moment
                pass
        return self._context


def _stamp(path: str) -> Stamp:
    try:
        status = os.stat(path)
    except OSError:
        return None
    return status.st_ino, status.st_size, status.st_mtime_ns


# ------------------------------------------------------------ which cluster


class OtherCluster(aiohttp.ClientError):
    """The node at this endpoint belongs to another cluster."""


class Allegiance:
    """Keeps a client with the cluster that it has worked with, whatever runs at its endpoints later.

    The client sends each node the cluster that it knows. The node refuses it unless it belongs to that cluster or to a
    successor (made by `lastgood recover`). `told` is what the last node answered: a key, how often the cluster was
    recovered, the key that it had at first, and its name; `?` if the node is not open yet. It is empty before the first
    answer, and with nodes of older releases. `fleet`: what the last node told of a fleet when a stream was opened.
    """

    __slots__ = ("fleet", "told")

    def __init__(self) -> None:
        self.told = self.fleet = ""

    async def attach(
        self, request: aiohttp.ClientRequest, handler: aiohttp.ClientHandlerType
    ) -> aiohttp.ClientResponse:
        """aiohttp middleware. Raises OtherCluster."""
        known = self.told
        request.headers[CLUSTER] = known or "?"
        response = await handler(request)
        told = response.headers.get(CLUSTER, "")
        if told == "?" and known:  # a new member, which has accepted this client
            told = known
        # Nodes of older releases send nothing, and a recovered cluster has no such nodes.
        silent = response.status == 101 and not told and _parts(known)[1] > "0"
        if response.status == 421 or silent or self.told not in (known, told):
            response.close()
            raise OtherCluster(f"it belongs to cluster {_named(told)}, but this client works with {_named(self.told)}")
        self.told = told or known
        if response.status == 101:
            self.fleet = response.headers.get(FLEET, "")
        return response


def _parts(told: str) -> list[str]:
    return told.split(" ", 3) if " " in told else ["", "", "", ""]


def key_of(told: str) -> str:
    """Returns the key that a cluster shares with its successors; empty if it is not known."""
    return _parts(told)[2]


def _named(told: str) -> str:
    key, _, _, name = _parts(told)
    return f"{name} ({key})" if told else "of an older release"


# ------------------------------------------------------------ who asks


Token: TypeAlias = str | Path | Callable[[], str]


class NoToken(aiohttp.ClientError):
    """The function that returns the token failed, or returned none. The next call may succeed: a file may just be
    rewritten."""


class Credentials:
    """Adds the token to every request to an endpoint. If it is a function, calls that for each request."""

    __slots__ = ("_origins", "_token")

    def __init__(self, token: Token | None, endpoints: Iterable[str]) -> None:
        """Raises ValueError for a token that can't stand in a header. The text does not repeat the token."""
        self._token: Callable[[], str | None] | str | None
        if isinstance(token, Path):
            self._token = partial(token.read_text, encoding="utf-8")
        else:
            self._token = token if token is None or callable(token) else _cleaned(token)
        self._origins = frozenset(origin_of(url) for url in endpoints)

    def beside(self, endpoints: Sequence[str]) -> Credentials:
        """Returns the same token for other endpoints, which were read from a cluster's keys."""
        known = {host for _, host, _ in self._origins}
        trusted = [url for url in endpoints if may_get_token(url, known)]
        found = Credentials(None, trusted)
        found._token = self._token
        return found

    def __repr__(self) -> str:
        return "Credentials(a token)" if self._token is not None else "Credentials(none)"

    def __reduce__(self) -> str:
        raise TypeError("a token cannot be pickled")

    async def attach(
        self, request: aiohttp.ClientRequest, handler: aiohttp.ClientHandlerType
    ) -> aiohttp.ClientResponse:
        """aiohttp middleware. Removes the header after the request, because exceptions show the headers of their
        request."""
        token = self._ask()
        if token is None or origin_of(str(request.url)) not in self._origins:  # redirected elsewhere
            return await handler(request)
        request.headers["Authorization"] = f"Bearer {token}"
        try:
            return await handler(request)
        finally:
            request.headers.popall("Authorization", None)

    def _ask(self) -> str | None:
        """Returns the token. Raises NoToken, which counts as a failed connection, so it is tried again."""
        if not callable(self._token):
            return self._token
        try:
            token = self._token()
            return None if token is None else _cleaned(token)
        except Exception as error:
            raise NoToken(f"no token: {error or type(error).__name__}") from error


def may_get_token(url: str, named_hosts: Container[str | None]) -> bool:
    """Tells whether a token may go to an address from a cluster's keys. Without TLS it goes to no new host: a client
    that may write keys could otherwise redirect it."""
    return url.startswith("https:") or origin_of(url)[1] in named_hosts


def origin_of(url: str) -> tuple[str, str | None, int | None]:
    """Returns scheme, host and port."""
    parts = urlsplit(url)
    return parts.scheme, parts.hostname, parts.port or {"http": 80, "https": 443}.get(parts.scheme)


def _cleaned(token: str) -> str:
    """Removes what a file may have around the token: the line end, and the byte order mark that some editors write."""
    if not isinstance(token, str):
        raise TypeError(f"a token must be a string, not {type(token).__name__}")
    token = token.removeprefix("\ufeff").strip()
    if not token or not token.isprintable() or " " in token:
        raise ValueError("the token is empty or contains spaces or unprintable characters")
    return token

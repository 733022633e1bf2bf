"""Validates the target and headers of an HTTP request before it is routed."""

import re
from collections.abc import Iterable
from functools import lru_cache
from typing import Final

from aiohttp import HttpVersion10, HttpVersion11, web

from lastgood.api.operation import HEADER_BYTES_MAX
from lastgood_server.cluster.answer import ProblemError

_ABSOLUTE_URL: Final = re.compile(r"https?://([^/?#]*)([/?#].*)?", re.IGNORECASE | re.DOTALL)
LOOPBACK: Final = frozenset({"localhost", "127.0.0.1", "::1"})
_HOST: Final = re.compile(r"(?:\[([0-9A-Fa-f:.%]+)\]|([^\[\]:/@?#\s\\]+))(?::([0-9]{1,5}))?")
_ORIGIN: Final = re.compile(r"https?://([^/?#\s]+)", re.IGNORECASE)
_CACHED_HOSTS_MAX: Final = 1024


def host_name(text: str) -> str | None:
    """Extracts the host from `host`, `host:port` or `[v6]:port`, or returns None if the text is malformed.

    The result is in lower case and has no trailing dot.
    """
    match = _HOST.fullmatch(text.strip(" \t"))
    if match is None:
        return None
    ipv6_address, name, _port = match.groups()
    return (ipv6_address or name).lower().rstrip(".") or None


class HostAllowlist:
    """Validates `Host` and `Origin`, so that another site cannot use a visitor's browser to access this node.

    It allows loopback hosts, the configured names, and the local address of the connection. Ports are not compared,
    because proxies and port forwarding change them, and another site gains nothing from that.
    """

    def __init__(self, allowed: Iterable[str]) -> None:
        names = set(LOOPBACK)
        for entry in allowed:
            text = entry.split("://", 1)[-1].rstrip("/")
            is_bare_ipv6 = text.count(":") > 1 and "[" not in text
            name = host_name(f"[{text}]" if is_bare_ipv6 else text)
            if name is None:
                raise ValueError(f"allowed host {entry!r}: expected a name or an address, with or without a port")
            names.add(name)
        self._names = frozenset(names)
        self.allows_host = lru_cache(_CACHED_HOSTS_MAX)(self._allows_host)

    def _allows_host(self, header: str, local_address: str | None) -> bool:
        name = host_name(header)
        return name is not None and (name in self._names or name == local_address)

    def allows_origin(self, header: str, local_address: str | None) -> bool:
        """Returns whether an Origin header is allowed. The origin `null` is not."""
        match = _ORIGIN.fullmatch(header.strip(" \t"))
        return match is not None and self.allows_host(match[1], local_address)


def split_target(raw_path: str, hosts: HostAllowlist, local_address: str | None) -> tuple[str, str]:
    """Splits a request target into its raw path and raw query.

    Raises ProblemError unless the target is a path, or an HTTP URL with an allowed host.
    """
    target = raw_path
    if not target.startswith("/"):
        match = _ABSOLUTE_URL.fullmatch(target)
        if match is None:
            detail = f"the request target is {target[:200]!r}, expected a path that begins with /"
            raise ProblemError("bad_request", detail, close=True)
        host, path_and_query = match.groups()
        if not hosts.allows_host(host, local_address):
            detail = f"host {host[:200]!r} in the request target is not allowed; see allowed_hosts"
            raise ProblemError("forbidden", detail, close=True)
        rest = path_and_query or "/"
        target = rest if rest.startswith("/") else f"/{rest}"
    path, _, query = target.partition("?")
    return path, query.partition("#")[0]


def _check_transfer_encoding(request: web.BaseRequest, value: bytes) -> None:
    """Raises ProblemError for any encoding other than `chunked` in HTTP/1.1.

    A proxy could interpret other encodings differently from this node, which would allow request smuggling.
    """
    if value.strip(b" \t").lower() != b"chunked" or request.version < HttpVersion11:
        encoding = value[:80].decode("latin-1")
        version = f"HTTP/{request.version.major}.{request.version.minor}"
        detail = f"Transfer-Encoding is {encoding!r} in {version}; only chunked in HTTP/1.1 is supported"
        raise ProblemError("bad_request", detail, close=True)


def check_headers(request: web.BaseRequest, hosts: HostAllowlist, local_address: str | None) -> None:
    """Checks the size of the headers, `Host`, `Origin` and `Transfer-Encoding`. Raises ProblemError."""
    if request.version < HttpVersion10:
        raise ProblemError("bad_request", "HTTP/0.9 is not supported; use HTTP/1.1", close=True)
    size = 0
    host_values: list[str] = []
    origins: list[str] = []
    for name, value in request.raw_headers:
        size += len(name) + len(value) + 4  # including ": " and the line break
        if len(name) in (4, 6):  # Comparing lengths first avoids converting most names to lower case.
            lowered = name.lower()
            if lowered == b"host":
                host_values.append(value.decode("latin-1"))
            elif lowered == b"origin":
                origins.append(value.decode("latin-1"))
        elif len(name) == 17 and name.lower() == b"transfer-encoding":
            _check_transfer_encoding(request, value)
    if size > HEADER_BYTES_MAX:
        raise ProblemError("too_large", f"the headers have {size} bytes; the limit is {HEADER_BYTES_MAX}")
    if not host_values and request.version < HttpVersion11:
        return  # Simple health checks omit Host. The rule protects browsers, which always send it.
    if len(host_values) != 1:
        raise ProblemError("bad_request", f"{len(host_values)} Host headers, expected one")
    if not hosts.allows_host(host_values[0], local_address):
        raise ProblemError("forbidden", f"Host {host_values[0][:200]!r} is not allowed; see allowed_hosts")
    for origin in origins:
        if not hosts.allows_origin(origin, local_address):
            raise ProblemError("forbidden", f"Origin {origin[:200]!r} is not allowed; see allowed_hosts")

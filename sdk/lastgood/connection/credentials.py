"""Sends a client's token to its endpoints, and keeps it from all other hosts and from error messages."""

import re
from collections.abc import Callable, Container, Iterable, Sequence
from functools import partial
from pathlib import Path
from typing import Final

import aiohttp

from lastgood.connection.endpoints import origin_of
from lastgood.process.text_files import decode_text, read_small_file

type Token = str | Path | Callable[[], str]

# What `lastgood token new` prints, or another long word that has no directory and no extension.
_LIKELY_TOKEN: Final = re.compile(r"lg_[\w-]{20,}|(?<![\w./+-])[\w+-]{32,}=*(?![\w./+-])")


class NoToken(aiohttp.ClientError):
    """The token function failed or returned an invalid token, possibly only while its file is being rewritten."""


class Credentials:
    """Adds the token to every request to an endpoint. A token function or file is consulted for each request."""

    __slots__ = ("_origins", "_token")

    def __init__(self, token: Token | None, endpoints: Iterable[str]) -> None:
        """Raises ValueError if the token is not valid in a header. The message does not reveal the token."""
        self._token: Callable[[], str | None] | str | None
        if isinstance(token, Path):
            self._token = partial(read_token_file, token)
        else:
            self._token = token if token is None or callable(token) else _clean_token(token)
        self._origins = frozenset(origin_of(url) for url in endpoints)

    def for_endpoints(self, endpoints: Sequence[str]) -> Credentials:
        """Returns credentials with the same token for other endpoints, which were read from the key-value store."""
        known_hosts = {host for _, host, _ in self._origins}
        trusted_urls = [url for url in endpoints if may_receive_token(url, known_hosts)]
        credentials = Credentials(None, trusted_urls)
        credentials._token = self._token
        return credentials

    def __repr__(self) -> str:
        return "Credentials(a token)" if self._token is not None else "Credentials(none)"

    def __reduce__(self) -> str:
        raise TypeError("a token cannot be pickled")

    async def attach(
        self, request: aiohttp.ClientRequest, handler: aiohttp.ClientHandlerType
    ) -> aiohttp.ClientResponse:
        """An aiohttp middleware that sends the token. It removes the header afterwards, because exceptions show it."""
        token = self._current_token()
        # A redirect can lead to another origin, which must not see the token.
        if token is None or origin_of(str(request.url)) not in self._origins:
            return await handler(request)
        request.headers["Authorization"] = f"Bearer {token}"
        try:
            return await handler(request)
        finally:
            request.headers.popall("Authorization", None)

    def _current_token(self) -> str | None:
        """Returns the token. Raises NoToken, which is retried like any other connection failure."""
        if not callable(self._token):
            return self._token
        try:
            token = self._token()
            return None if token is None else _clean_token(token)
        except Exception as error:
            message = f"no token: {error or type(error).__name__}"
            safe_message = hide_token_in_path(message)
            raise NoToken(safe_message) from (error if safe_message == message else None)


def read_token_file(path: str | Path) -> str:
    """Returns the token in a client's token file. Raises OSError, or a ValueError that quotes no content."""
    words = decode_text(read_small_file(path)).split()
    if len(words) != 1:
        raise ValueError(f"{len(words)} words, expected one token")
    return words[0]


def hide_token_in_path(text: str) -> str:
    """Removes a token that was given in place of the path of its file, so that the text can be shown."""
    return _LIKELY_TOKEN.sub("<a token instead of the path of its file>", text)


def may_receive_token(url: str, known_hosts: Container[str | None]) -> bool:
    """Returns whether a token may be sent to an address that was read from a cluster's key-value store.

    Without TLS, it is sent only to known hosts. Otherwise, any client that may write keys could redirect it.
    """
    if url.startswith("https:"):
        return True
    _, host, _ = origin_of(url)
    return host in known_hosts


def _clean_token(token: str) -> str:
    """Validates a token, after removing the whitespace and byte order mark that a token file may contain."""
    if not isinstance(token, str):
        raise TypeError(f"a token must be a string, not {type(token).__name__}")
    token = token.removeprefix("\ufeff").strip()
    if not token or not token.isprintable() or " " in token:
        raise ValueError("the token is empty or contains spaces or unprintable characters")
    return token

"""Formats and compares ETags: `"<uid>-<epoch>-<lvc>"` for a version of a space, and `"<root>"` for a snapshot."""

import re
from typing import Final

ANY: Final = "*"
_LIVE_ETAG: Final = re.compile(r'"([0-9]{1,19})-([0-9]{1,19})-([0-9]{1,19})"')
_ENCODING_SUFFIX: Final = re.compile(r'--?(?:gzip|br|zstd|deflate)"\Z')
_ETAG: Final = re.compile(r'(?:W/)?"[\x21\x23-\x7e\x80-\xff]*"')
_ETAG_LIST: Final = re.compile(rf"[ \t,]*(?:{_ETAG.pattern})(?:[ \t]*,[ \t,]*(?:{_ETAG.pattern}))*[ \t,]*")


def live_etag(uid: int, epoch: int, lvc: int) -> str:
    return f'"{uid}-{epoch}-{lvc}"'


def snapshot_etag(root: bytes) -> str:
    return f'"{root.hex()}"'


def is_tag_list(text: str) -> bool:
    """Returns whether the text is `*` or a list of ETags as defined by RFC 9110, which allows empty elements."""
    return text == ANY or _ETAG_LIST.fullmatch(text) is not None


def parse_live(header: str) -> list[tuple[int, int, int]]:
    """Returns the (uid, epoch, lvc) of each ETag. Other kinds of ETag are skipped, because no version matches them."""
    if exact := _LIVE_ETAG.fullmatch(header):  # the fast path, which nearly every save takes
        return [(int(exact[1]), int(exact[2]), int(exact[3]))]
    matches = [_LIVE_ETAG.fullmatch(tag) for tag in _normalized_etags(header)]
    return [(int(match[1]), int(match[2]), int(match[3])) for match in matches if match]


def if_match_holds(header: str, etag: str | None) -> bool:
    """Evaluates If-Match for a read. `etag` is None if there is no content.

    The comparison is strong (RFC 9110 13.1.1), because the client may concatenate the ranges of several reads.
    """
    if etag is None:
        return False
    return header == ANY or any(tag[0] == etag for tag in _ETAG.finditer(header))


def if_none_match_holds(header: str, etag: str | None) -> bool:
    """Evaluates If-None-Match by weak comparison (RFC 9110 13.1.2). For a read, False results in a 304."""
    if etag is None:
        return True
    return header != ANY and etag not in _normalized_etags(header)


def _normalized_etags(header: str) -> list[str]:
    """Returns the ETags in the form in which a node sent them.

    A proxy that compresses a response prefixes its ETag with `W/`, or appends the name of the encoding. The ETag still
    identifies the same version.
    """
    return [_ENCODING_SUFFIX.sub('"', tag[0].removeprefix("W/")) for tag in _ETAG.finditer(header)]

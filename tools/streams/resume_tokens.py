"""Formats and parses the tokens that resume an interrupted stream. They have a checksum, because users copy them."""

import re
from typing import Final, NamedTuple

from blake3 import blake3

_TOKEN_PATTERN: Final = re.compile(r"lgs1-([0-9a-f]{32})-([0-9a-f]{32})-([0-9]{1,10})-([0-9a-f]{8})")
_CHECKSUM_HASHER: Final = blake3(derive_key_context="lastgood 2026 stream token v1")


class BadToken(ValueError):
    """The text is not a resume token, or was not copied completely."""


class ResumeToken(NamedTuple):
    """The ID of a stream, the root of its snapshot, and the number of frames that have been received."""

    identity: bytes
    root: bytes
    frames: int


def token_text(token: ResumeToken) -> str:
    """Formats a token: `lgs1-<stream id>-<root>-<frames>-<check>`."""
    payload = f"lgs1-{token.identity.hex()}-{token.root.hex()}-{token.frames}"
    return f"{payload}-{_checksum(payload)}"


def parse_token(text: str) -> ResumeToken:
    """Parses a token. Raises BadToken."""
    match = _TOKEN_PATTERN.fullmatch(text.strip())
    if match is None:
        raise BadToken(f"{text[:100]!r} is not a valid resume token; expected lgs1-<stream>-<root>-<frames>-<check>")
    stream_id_hex, root_hex, frames, checksum = match.groups()
    payload, _, _ = text.strip().rpartition("-")
    if _checksum(payload) != checksum:
        raise BadToken("the resume token has an invalid checksum; check that it was copied completely")
    return ResumeToken(bytes.fromhex(stream_id_hex), bytes.fromhex(root_hex), int(frames))


def _checksum(payload: str) -> str:
    hasher = _CHECKSUM_HASHER.copy()
    hasher.update(payload.encode())
    return str(hasher.digest(4).hex())

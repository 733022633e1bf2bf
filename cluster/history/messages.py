"""Requests for history between members, and their responses. This module owns the format (docs/format.md, "history").

A request travels as the operation `readHistory` on the stream between two members. A response is MessagePack in a
Zstandard frame with a checksum.
"""

from __future__ import annotations

from typing import Any, ClassVar, Final, Literal, NamedTuple, TypeAlias

import msgspec
import zstandard

from lastgood.api.operation import Request
from lastgood_server.node.archive.gaps import Gap
from lastgood_server.node.archive.run_copy import Parcel
from lastgood_server.node.archive.sample_copy import Offer
from lastgood_server.node.archive.step import Authored, Back
from lastgood_server.node.archive.worker import Coverage
from lastgood_server.node.log.results import VersionRow

OPERATION: Final = "readHistory"
VERSION: Final = 1
FIRST_RELEASE: Final = (0, 7)  # older members do not know the operation


class _Query(msgspec.Struct, array_like=True, tag=True):
    response: ClassVar[Any]


class GetCoverage(_Query):
    """Asks what the member lacks of the changes after `low`, up to `high`."""

    response = Coverage
    uid: int
    low: int
    high: int


class GetAuthors(_Query):
    """Asks for the authors of the changes after `low`, up to `high`."""

    response = dict[int, Authored]
    uid: int
    low: int
    high: int


class GetVersions(_Query):
    """Asks for the changes that made the versions of `range(start, stop, step)`, which descends."""

    response = list[VersionRow]
    uid: int
    start: int
    stop: int
    step: int


class GetSteps(_Query):
    """Asks for the states before `lvc`, if the first of them is newer than the version `above`."""

    response = list[Back]
    uid: int
    lvc: int
    above: int
    steps_max: int


class GetRuns(_Query):
    """See `run_copy.parcel_for`. The response also tells whether the member has archived the log up to `index`; only
    then does an empty parcel mean that it lacks these changes."""

    response = tuple[Parcel, bool]
    index: int
    gaps: list[Gap]
    since_ms: int
    unthinned_at_ms: int


class GetSamples(_Query):
    """See `sample_copy.offer_for`. For each gap, the response also tells whether the member has no gap there itself."""

    response = list[tuple[Offer | None, bool]]
    index: int
    gaps: list[Gap]
    since_ms: int
    with_rows: bool


class SampleFacts(NamedTuple):
    """A sampled state, with the numbers of the leaves of its page table."""

    epoch: int
    size: int
    checksum: int
    leaves: list[int]


class GetSample(_Query):
    response = SampleFacts
    uid: int
    lvc: int


class GetPages(_Query):
    """Asks for those pages of a sampled state, from `first` on, that have other digests than these."""

    response = dict[int, bytes]
    uid: int
    lvc: int
    first: int
    digests: list[bytes]


Query: TypeAlias = GetCoverage | GetAuthors | GetVersions | GetSteps | GetRuns | GetSamples | GetSample | GetPages
COPYING: Final = (GetRuns, GetSamples, GetSample, GetPages)


class ReadHistory(Request, kw_only=True):
    version: Literal[1]
    query: Query


def encode(response: object) -> bytes:
    return zstandard.ZstdCompressor(level=1, write_checksum=True).compress(msgspec.msgpack.encode(response))


def decode(query: Query, body: bytes) -> Any:
    """Returns the response to a query, or None if it is damaged."""
    try:
        return msgspec.msgpack.decode(zstandard.ZstdDecompressor().decompress(body), type=query.response)
    except (zstandard.ZstdError, msgspec.DecodeError, MemoryError):
        return None

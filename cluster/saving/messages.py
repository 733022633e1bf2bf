"""The queries that a save sends to a bulk port. This module owns their format (format.md, "History messages").

They are the history queries of cluster/archive/messages.py, `GetSource` and `ReportCompletion`. Responses use the same
encoding.
"""

from typing import Final

import msgspec

from lastgood_server.cluster.archive import messages as history
from lastgood_server.cluster.storage.save_marker import ArchiveLimits
from lastgood_server.node.log.members import Configuration
from lastgood_server.node.tables.log_clock import Stamp


class Source(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Describes a member and its cluster.

    `read_index` includes every write that was acknowledged before the query. It is 0 if no quorum has confirmed that.
    """

    cluster_key: str | None
    level: int
    read_index: int
    is_leader: bool
    configuration: Configuration
    archive: ArchiveLimits
    has_complete_history: bool
    newest_entry: Stamp | None = None  # at most at `read_index`


class GetSource(history.BaseQuery):
    """Requests a member's `Source`."""

    response = Source


class ReportCompletion(history.BaseQuery):
    """Reports a complete and verified cluster save. The response says whether the member has recorded it."""

    response = bool


SaveQuery = GetSource | ReportCompletion | history.Query

_DECODER: Final = msgspec.msgpack.Decoder(SaveQuery)


def encode_query(query: SaveQuery) -> bytes:
    return msgspec.msgpack.encode(query)


def decode_query(body: bytes) -> SaveQuery:
    """Raises msgspec.DecodeError."""
    query: SaveQuery = _DECODER.decode(body)
    return query

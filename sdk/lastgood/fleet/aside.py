"""Records of steps that a cluster can never do. They block nothing, and stay until a user deletes them."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, Protocol, TypeVar

import msgspec
from msgspec import Struct

from lastgood import requests
from lastgood.answers import KeyEntry
from lastgood.connection.stream import Stream
from lastgood.keys import Keys
from lastgood.requests import KeyStep

ASIDE: Final = "fleet/aside/"
ASIDE_MAX: Final = 100  # beyond that, the oldest record goes
_WHY_CHARS_MAX: Final = 1_000
T = TypeVar("T")


class SetAside(Struct, frozen=True):
    """`what`: which cluster did not do which step. `at`: when that was found (RFC 3339)."""

    at: str
    what: str
    why: str


class _FirstCluster(Protocol):
    """Client of the cluster that has the fleet's keys."""

    @property
    def stream(self) -> Stream: ...
    @property
    def kv(self) -> Keys: ...


async def set_aside(first: _FirstCluster, name: str, what: str, why: object, *also: KeyStep) -> None:
    """Writes the record `name` into the first cluster, in one entry with `also`. Raises Conflict if that fails."""
    now = await first.stream.ask(requests.GetTime())
    record = SetAside(now.at, what, str(why)[:_WHY_CHARS_MAX])
    known = sorted((await first.kv.list(ASIDE)).entries, key=lambda one: -one.modify_index)
    oldest = [KeyStep("delete", one.key) for one in known[ASIDE_MAX - 1 : ASIDE_MAX]]
    await first.kv.txn([*also, *oldest, KeyStep("set", ASIDE + name, msgspec.json.encode(record))])


def records_in(entries: Iterable[KeyEntry]) -> dict[str, SetAside]:
    """Returns the records among these keys, by key."""
    found = {one.key: decoded(one, SetAside) for one in entries if one.key.startswith(ASIDE)}
    return {key: record for key, record in found.items() if record is not None}


def decoded(entry: KeyEntry, kind: type[T]) -> T | None:
    """Returns the value of one of the fleet's keys, None if it is not of that type: anybody may write keys."""
    try:
        return msgspec.json.decode(entry.value, type=kind)
    except (msgspec.MsgspecError, UnicodeDecodeError):
        return None

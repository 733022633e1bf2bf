"""Selects the spaces of one cluster that a bulk deletion may delete, and records the versions that it has judged."""

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from operator import attrgetter
from typing import Final

from msgspec import Struct

from lastgood.api.answers import SpaceInfo, StatePage
from lastgood.api.names import check_prefix, is_space_name
from lastgood.api.requests import GetTime, ListSpaces, ListStates
from lastgood.client.deleting.clusters import Cluster
from lastgood.client.listings import StateListing
from lastgood.connection.calls import LISTING_LIMIT_MAX, iterate_listing
from lastgood.encoding import exact

# The keys of `SpacesDeleted.skipped`.
PINNED: Final = "pinned"
OWNED: Final = "owned"
UPDATING: Final = "updating"
UNKNOWN_TIME: Final = "unknown_time"
UNDECIDABLE: Final = "undecidable"
CHANGED: Final = "changed"

_MILLISECOND: Final = timedelta(milliseconds=1)

type Advance = Callable[[str, int], None]  # adds a number of spaces to the progress of a phase


@dataclass(frozen=True)
class Criteria:
    """The arguments that select spaces. Raises TypeError or ValueError for a certain mistake."""

    prefix: str
    idle: timedelta | None
    where: str | None
    allows_all: bool

    def __post_init__(self) -> None:
        if not isinstance(self.prefix, str):
            raise TypeError(f"prefix must be a string, but got {self.prefix!r:.80}")
        check_prefix(self.prefix, self.allows_all)
        if self.prefix and not is_space_name(self.prefix):
            raise ValueError(
                f"no name of a space can begin with {self.prefix!r:.200}; omit any wildcard, and encode other "
                "characters as lastgood.space_name() does"
            )
        if self.idle is not None and not isinstance(self.idle, timedelta):
            raise TypeError(f"idle must be a timedelta, such as timedelta(days=14), but got {self.idle!r:.80}")
        if self.idle is not None and self.idle < _MILLISECOND:
            raise ValueError(f"idle must be at least one millisecond, but got {self.idle!r}")


class Candidate(Struct, frozen=True, gc=False):
    """A selected version of a space. It is compact, because a deletion may hold millions."""

    name: str
    uid: int
    etag: str
    stored_bytes: int
    expires: str | None = None


@dataclass
class Selection:
    """The selected spaces of one cluster, in order of name."""

    cluster: Cluster
    candidates: list[Candidate] = field(default_factory=list)
    seen: int = 0
    labelled: int = 0
    skipped: Counter[str] = field(default_factory=Counter)
    undecidable: dict[str, str] = field(default_factory=dict)


async def select_spaces(cluster: Cluster, criteria: Criteria, advance: Advance) -> Selection:
    """Lists and judges the spaces. Raises BadRequest."""
    selection = Selection(cluster)
    idle_before = None if criteria.idle is None else await _cluster_time_ago(cluster, criteria.idle)
    matching_etags = None if criteria.where is None else await _find_matches(selection, criteria, advance)
    request = ListSpaces(prefix=criteria.prefix, limit=LISTING_LIMIT_MAX)
    async for info in iterate_listing(cluster.stream.ask, request, "after", attrgetter("name")):
        selection.seen += 1
        advance("checked", 1)
        is_idle = idle_before is None or _is_idle(info, idle_before)
        if is_idle is False or (matching_etags is not None and info.name not in matching_etags):
            continue
        etag = f'"{info.uid}-{info.epoch}-{info.lvc}"'
        if matching_etags is not None and matching_etags[info.name] != etag:
            selection.skipped[CHANGED] += 1  # The condition was evaluated for another version.
        elif is_idle is None:
            selection.skipped[UNKNOWN_TIME] += 1
        elif (protection := _protection_of(info)) is not None:
            selection.skipped[protection] += 1
        else:
            selection.candidates.append(Candidate(info.name, info.uid, etag, info.pages * info.page_size, info.expires))
            selection.labelled += bool(info.has_labels)
    return selection


async def _cluster_time_ago(cluster: Cluster, interval: timedelta) -> datetime:
    """Unlike `Store.when`, this never falls back to the local clock."""
    response = await cluster.stream.ask(GetTime(ago_ms=interval // _MILLISECOND))
    return datetime.fromisoformat(response.at)


async def _find_matches(selection: Selection, criteria: Criteria, advance: Advance) -> dict[str, str]:
    """Returns the ETag of each state that matches the condition, and counts those for which it is undecidable."""

    def decode_and_advance(body: bytes) -> StatePage:
        page = exact.decoder(StatePage)(body)
        advance("searched", page.seen)  # Many pages may have no match.
        return page

    # The values are not used. As JSON, a state with keys such as 3 and "3" would be omitted.
    request = ListStates(
        prefix=criteria.prefix, where=criteria.where, strict=True, packed=True, limit=LISTING_LIMIT_MAX
    )
    listing = StateListing(selection.cluster, request, decode_and_advance)
    etags = {row.space: row.etag async for row in listing}
    selection.skipped[UNDECIDABLE] += listing.unknown
    selection.undecidable = listing.undecidable
    return etags


def _is_idle(info: SpaceInfo, idle_before: datetime) -> bool | None:
    """Returns None if the time of the last change is unknown."""
    return datetime.fromisoformat(info.changed) < idle_before if info.changed else None


def _protection_of(info: SpaceInfo) -> str | None:
    if info.has_pins:
        return PINNED
    if info.owner is not None:
        return OWNED
    return None if info.state == "active" else UPDATING

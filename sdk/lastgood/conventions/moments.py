"""Converts the moments that users write, such as `good`, `version:3`, `14:05` or a timedelta, to `api/moments.py`.

Nodes accept only times with a time zone, so the client resolves all others. Text that could be a label as well as a
time or a number means the label if the space has, or ever had, a snapshot with that label.
"""

import asyncio
import re
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Any, Final, Protocol, cast

from lastgood.api.answers import Snapshot, Written
from lastgood.api.durations import parse_duration_ms
from lastgood.api.moments import (
    UPDATE_TARGET_PREFIX,
    AtDeletion,
    AtLabel,
    AtSnapshot,
    AtTime,
    AtVersion,
    BeforeUpdate,
    Live,
    Moment,
    is_undo,
    parse_moment,
)
from lastgood.api.names import is_label
from lastgood.api.requests import GetSnapshot, Request
from lastgood.errors import BadRequest, NotFound

_TIME_OF_DAY: Final = re.compile(
    r"(?:(today|yesterday|[0-9]{4}-[0-9]{2}-[0-9]{2})[ T])?([0-9]{1,2}):([0-9]{2})(?::([0-9]{2})(?:\.([0-9]{1,6}))?)?"
)
# ISO 8601 reads `2027-01-05_14-05` as 14:00 at the offset -05. It is not taken for a time, but may be a label.
HOUR_WITH_OFFSET: Final = re.compile(r"([0-9]{4}-[0-9]{2}-[0-9]{2}).([0-9]{2})([+-])([0-9]{2})")
_WHOLE_SECONDS: Final = re.compile(r":[0-9]{2}:[0-9]{2}(?![0-9.,])")
_NUMBERED: Final = re.compile(r"snapshot:([1-9][0-9]{0,17})|version:([0-9]{1,19})")
# Without its @, such a label is more probably another kind of moment, or a mistyped one.
_RESEMBLES_MOMENT: Final = re.compile(
    r"live$|(lvc|version|snapshot|update|deleted):|[0-9]+:|[0-9]{4}-[0-9]+-[0-9]+([ Tt][0-9]|$)|.* ago$|-[0-9]"
)


@dataclass(frozen=True, slots=True)
class Numbered:
    """`snapshot:N` or `version:N`. The SDK, or the HTTP layer of a node, resolves it before a handler sees it."""

    label: AtLabel
    otherwise: AtSnapshot | AtVersion

    def __str__(self) -> str:
        return self.label.label


type WrittenMoment = Moment | Numbered


def is_number(moment: object) -> bool:
    """Returns whether a moment is a number, in digits or not, without `snapshot:` or `version:`."""
    return isinstance(moment, int) or (isinstance(moment, str) and moment.isascii() and moment.isdigit())


def refuse_bare_number(moment: object) -> None:
    """Raises BadRequest for a number, because snapshots and versions are both counted from 1."""
    if is_number(moment):
        raise BadRequest(
            f"the number {moment} is ambiguous as a moment; write 'version:{moment}' for that version, or "
            f"'snapshot:{moment}' for that snapshot"
        )


def parse_relative_time(text: str) -> timedelta | None:
    """Parses a relative time such as `1h30m ago`. Returns None for any other string.

    >>> parse_relative_time("1h30m ago"), parse_relative_time("14:05")
    (datetime.timedelta(seconds=5400), None)
    """
    duration_ms = parse_duration_ms(text.removesuffix(" ago")) if text.endswith(" ago") else None
    if duration_ms is None:
        return None
    try:
        return timedelta(microseconds=int(duration_ms * 1000))
    except OverflowError:
        return None


def parse_time_expression(text: str, now: datetime) -> datetime | None:
    """Parses a time, or returns None for any other string. The time zone of `now` is the default.

    If a time occurred twice because the clocks were put back, the latest past occurrence is used. Raises BadRequest
    for a time that was skipped because the clocks were put forward.

    >>> noon = datetime(2026, 12, 21, 12, tzinfo=UTC)
    >>> texts = ("9:30", "14:05", "yesterday", "yesterday 18:00", "1h30m ago")
    >>> [f"{parse_time_expression(text, noon):%d %H:%M}" for text in texts]
    ['21 09:30', '21 14:05', '20 12:00', '20 18:00', '21 10:30']
    """
    try:
        if (ago := parse_relative_time(text)) is not None:
            return now - ago
        if text == "yesterday":  # at this time of day, as in Git
            return _localize(now - timedelta(days=1), now)
        if match := _TIME_OF_DAY.fullmatch(text):
            return _extend_to_end_of_second(text, _resolve_time_of_day(match, now), now)
        if re.match(r"[0-9]{4}-[0-9]{2}-[0-9]{2}", text) and not HOUR_WITH_OFFSET.match(text):
            time = datetime.fromisoformat(text)
            if not time.tzinfo:
                time = _localize(time, now)
            return _extend_to_end_of_second(text, time, now)
    except ValueError, OverflowError:
        pass
    return None


def is_time_of_today(text: str) -> bool:
    """Returns whether the text is a time of day without a date, such as `14:05`."""
    match = _TIME_OF_DAY.fullmatch(text)
    return match is not None and match[1] in (None, "today")


def _resolve_time_of_day(match: re.Match[str], now: datetime) -> datetime:
    """Converts a match of `_TIME_OF_DAY`. Without a day, it means today, and nodes refuse a future time."""
    day, hour, minute, second, fraction = match.groups()
    microsecond = int((fraction or "").ljust(6, "0"))
    wall_time = now.replace(hour=int(hour), minute=int(minute), second=int(second or 0), microsecond=microsecond)
    if day == "yesterday":
        wall_time -= timedelta(days=1)
    elif day not in (None, "today"):
        year, month, day_of_month = map(int, day.split("-"))
        wall_time = wall_time.replace(year=year, month=month, day=day_of_month)
    return _localize(wall_time, now)


def _extend_to_end_of_second(text: str, time: datetime, now: datetime) -> datetime:
    """Extends a time given to the second to the end of that second.

    A time copied from a log that omits milliseconds then includes the change that its line reports.
    """
    if not _WHOLE_SECONDS.search(text):
        return time
    latest_allowed = max(time, now)  # the extension must not move a time into the future
    return min(time.replace(microsecond=999_999), latest_allowed)


def _localize(wall_time: datetime, now: datetime) -> datetime:
    """Interprets a wall-clock time in this machine's time zone, or in UTC if `now` is in UTC."""
    if now.tzinfo is UTC:
        return wall_time.replace(tzinfo=UTC)
    wall_time = wall_time.replace(tzinfo=None)
    later, earlier = (wall_time.replace(fold=fold).astimezone() for fold in (1, 0))
    if datetime.fromtimestamp(later.timestamp()) != wall_time:
        raise BadRequest(
            f"{wall_time:%Y-%m-%d %H:%M} does not exist in the local time zone, because the clocks were put forward"
        )
    return later if later <= now else earlier


def parse_numbered(text: object) -> Numbered | None:
    match = _NUMBERED.fullmatch(text) if isinstance(text, str) else None
    if match is None:
        return None
    snapshot_id, lvc = match.groups()
    return Numbered(AtLabel(match[0]), AtSnapshot(int(snapshot_id)) if snapshot_id else AtVersion(int(lvc)))


async def resolve_numbered(cluster: RequestSender, space: str, moment: WrittenMoment) -> Moment:
    """Decides between the label and the number. Any other moment is returned unchanged."""
    if not isinstance(moment, Numbered):
        return moment
    try:
        await cluster.ask(GetSnapshot(space=space, snapshot=str(moment.label)))
    except NotFound as error:
        # The request for a removed label must fail, instead of selecting an unrelated state.
        return moment.label if error.extra.get("removed") else moment.otherwise
    return moment.label


@contextmanager
def explain_numbered_across_spaces(as_typed: object, sent_text: object) -> Iterator[None]:
    """Explains why a request for several spaces has looked for a numbered moment among their labels."""
    try:
        yield
    except NotFound as error:
        if (numbered := parse_numbered(as_typed)) and sent_text == str(numbered.label):
            error.detail += "; each space counts its own versions and snapshots, so specify a label or a time"
        raise


def is_bare_label(text: str) -> bool:
    """Returns whether the text is a label without its `@`, and does not resemble any other kind of moment.

    >>> [is_bare_label(text) for text in ("good", "@good", "17", "version:2", "14:05", "live")]
    [True, False, False, False, False, False]
    """
    if HOUR_WITH_OFFSET.match(text) and "=" not in text:
        return is_label(text)
    if not is_label(text) or _RESEMBLES_MOMENT.match(text):
        return False
    time = text.rpartition("=")[2]
    return not _RESEMBLES_MOMENT.match(time) and parse_time_expression(time, datetime.now(UTC)) is None


def parse_snapshot(target: int | str | AtSnapshot) -> AtSnapshot | AtLabel:
    """Parses an argument that can only be a snapshot. A number is its ID, and any other text is its label."""
    if isinstance(target, AtSnapshot):
        return target
    if is_number(target):
        return AtSnapshot(int(target))
    if not isinstance(target, str):
        raise TypeError(f"{target!r:.80} is not a snapshot; pass an ID, a label or the result of snapshot()")
    return AtLabel(target.removeprefix("@"))


def to_moment(
    moment: WrittenMoment | Written | int | str | datetime | timedelta, now: datetime | None = None
) -> WrittenMoment:
    """Converts what a user has passed as a moment. Text that is no other kind of moment is a label.

    `now` is the current time on the cluster's clock. It defaults to the local time, which is sufficient to distinguish
    times from labels. Raises BadRequest for a bare number, and as `parse_time_expression` does.
    """
    refuse_bare_number(moment)
    now = now or datetime.now().astimezone()
    match moment:
        case timedelta():
            return AtTime.of(now - moment)
        case datetime():
            return AtTime.of(moment)
        case Written():
            return AtVersion(moment.lvc)
        case str():
            return parse_numbered(moment) or _parse_text(moment, now)
        case Live() | AtVersion() | AtLabel() | BeforeUpdate() | AtTime() | AtDeletion() | Numbered():
            return moment
    return parse_snapshot(moment)


def _parse_text(text: str, now: datetime) -> Moment:
    if text.startswith(UPDATE_TARGET_PREFIX):
        return BeforeUpdate(text.removeprefix(UPDATE_TARGET_PREFIX))
    match parse_moment(text):
        case AtVersion() as version:
            return version
        case AtTime(unless=AtLabel(label)) as resolved if parse_time_expression(label, now):
            return resolved  # a result of `Store.moment_text`
    time = parse_time_expression(text, now)
    return parse_snapshot(text) if time is None else AtTime.of(time, unless=AtLabel(text))


def user_text(moment: Moment) -> str:
    """Formats a moment as users write it. A label has no `@`, unless it would then be ambiguous.

    >>> [user_text(moment) for moment in (AtVersion(3), AtSnapshot(3), AtLabel("good"), AtLabel("14:05"))]
    ['version:3', 'snapshot:3', 'good', '@14:05']
    """
    match moment:
        case AtVersion(lvc):
            return f"version:{lvc}"
        case AtSnapshot(snapshot_id):
            return f"snapshot:{snapshot_id}"
        case AtLabel(label) if is_bare_label(label):
            return label
    return str(moment)


def record_space(saved: Written, space: str, uid: int) -> None:
    """Remembers the space of a save. It is not a field, because `Written` is also the response of the HTTP API."""
    vars(saved)["_space"] = space, uid


def check_space(saved: Written, space: str | None, uid: int | None = None) -> None:
    """Raises ValueError unless `saved` can be a moment of the space. None stands for several spaces.

    Every space counts its own versions, so the same number would select an unrelated state of another space.
    """
    advice = "specify a time or a label"
    if space is None:
        raise ValueError(f"the result of a save is a moment of its own space only; for several spaces, {advice}")
    saved_space, saved_uid = vars(saved).get("_space", (space, uid))  # raw writes do not record their space
    if saved_space != space:
        raise ValueError(f"version {saved.lvc} was saved in space {saved_space}; for space {space}, {advice}")
    if uid is not None and saved_uid != uid:
        raise ValueError(f"version {saved.lvc} was saved in another space that was also named {space}; {advice}")


def is_undo_label(moment: object) -> bool:
    """Returns whether a moment is the label, with or without its `@`, that undoes a rollback of many spaces."""
    return isinstance(moment, str) and is_undo(parse_snapshot(moment))


def undoes_groups(text: str | None) -> bool:
    """Returns whether the text of a moment is the label that undoes a rollback in groups."""
    return isinstance(label := parse_moment(text), AtLabel) and label.undoes_groups


def uid_of_moment(moment: object) -> int | None:
    """Returns the uid of the space to which a `Snapshot` or the result of a save belongs, and otherwise None."""
    if isinstance(moment, Written):
        _, uid = vars(moment).get("_space", (None, None))
        return cast("int | None", uid)
    return moment.uid if isinstance(moment, Snapshot) else None


SnapshotLike = Snapshot | int | str
MomentLike = SnapshotLike | Written | datetime | timedelta | WrittenMoment
"""A label, "snapshot:N", "version:N", "update:LABEL", a time such as "14:05", or the result of a snapshot or save."""


class RequestSender(Protocol):
    """The part of `Store` that sends a request over the WebSocket."""

    def ask(self, args: Request, *, size: int = ..., timeout_s: float | None = ...) -> asyncio.Future[Any]: ...

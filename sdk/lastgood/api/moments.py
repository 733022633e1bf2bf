"""The kinds of moments, and their text in requests, responses and log entries. `str` returns that text.

`conventions/moments.py` converts what users write into these types. Apply reads the stored text itself, because its
rules are frozen with each feature level.
"""

import re
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import ClassVar, Final

from lastgood.api.names import is_label

UPDATE_TARGET_PREFIX: Final = "update:"
UNDO_LABEL_PREFIX: Final = "before-rollback-"
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_TIME: Final = re.compile(
    r"[0-9]{4}-[0-9]{2}-[0-9]{2}[Tt ][0-9]{2}:[0-9]{2}(?::[0-9]{2}(?:\.[0-9]{1,9})?)?(?:[Zz]|[+ -][0-9]{2}:?[0-9]{2})"
)
# A rollback has a number, to which a fleet adds the name of the cluster or `fleet-`. One in groups has an ID instead.
_UNDO_LABEL: Final = re.compile(rf"{UNDO_LABEL_PREFIX}(?:(?:[a-z]?|fleet-)[0-9]+|groups-(?P<record>[0-9a-f]{{8}}))")


@dataclass(frozen=True, slots=True)
class Live:
    """The current state."""

    def __str__(self) -> str:
        return "live"


@dataclass(frozen=True, slots=True)
class AtVersion:
    lvc: int
    LVC_MAX: ClassVar[int] = 2**63 - 2  # the archive looks up the following version as a signed 64-bit integer

    def __str__(self) -> str:
        return f"lvc:{self.lvc}"


@dataclass(frozen=True, slots=True)
class AtSnapshot:
    id: int

    def __str__(self) -> str:
        return str(self.id)


@dataclass(frozen=True, slots=True)
class AtLabel:
    """The newest snapshot with this label."""

    label: str

    def __str__(self) -> str:
        return f"@{self.label}"

    @property
    def is_undo(self) -> bool:
        """Whether the label has the form of those that undo a rollback of many spaces."""
        return _UNDO_LABEL.fullmatch(self.label) is not None

    @property
    def undoes_groups(self) -> bool:
        match = _UNDO_LABEL.fullmatch(self.label)
        return match is not None and match["record"] is not None


@dataclass(frozen=True, slots=True)
class BeforeUpdate:
    update: str  # its label or its ID

    def __str__(self) -> str:
        return f"{UPDATE_TARGET_PREFIX}{self.update}"


@dataclass(frozen=True, slots=True)
class AtTime:
    """A time. Its text, such as `14:05`, may also be a label, which takes precedence if the space has or had it."""

    at_ms: int
    unless: AtLabel | None = None

    @classmethod
    def of(cls, time: datetime, unless: AtLabel | None = None) -> AtTime:
        return cls((time.astimezone(UTC) - _EPOCH) // timedelta(milliseconds=1), unless)

    @property
    def time(self) -> datetime:
        return _EPOCH + timedelta(milliseconds=self.at_ms)

    def __str__(self) -> str:
        text = self.time.isoformat(timespec="milliseconds").replace("+00:00", "Z")
        return text if self.unless is None else f"{self.unless.label}={text}"


@dataclass(frozen=True, slots=True)
class AtDeletion:
    """The last state of the deleted space with this uid. Only reads of bytes and of the log accept it."""

    uid: int

    def __str__(self) -> str:
        return f"deleted:{self.uid}"


type Moment = Live | AtVersion | AtSnapshot | AtLabel | BeforeUpdate | AtTime | AtDeletion


def parse_moment(text: str | None) -> Moment | None:
    """Reverses `str`. Returns None for text that is not a moment.

    >>> [parse_moment(text) for text in ("17", "@17 players", "lvc:17", "good")]
    [AtSnapshot(id=17), AtLabel(label='17 players'), AtVersion(lvc=17), None]
    """
    if text is None:
        return None
    if text == "live":
        return Live()
    if match := re.fullmatch(r"(lvc|deleted):([0-9]{1,19})", text):
        return AtVersion(int(match[2])) if match[1] == "lvc" else AtDeletion(int(match[2]))
    if text.startswith(UPDATE_TARGET_PREFIX) and text != UPDATE_TARGET_PREFIX:
        return BeforeUpdate(text.removeprefix(UPDATE_TARGET_PREFIX))
    if re.fullmatch(r"[1-9][0-9]{0,18}", text):
        return AtSnapshot(int(text))
    if text.startswith("@"):
        return AtLabel(text[1:]) if is_label(text[1:]) else None
    label, separator, time = text.rpartition("=")
    at_ms = _parse_time_ms(time)
    if at_ms is None or (separator and not is_label(label)):
        return None
    return AtTime(at_ms, AtLabel(label) if separator else None)


def _parse_time_ms(text: str) -> int | None:
    """Parses a time (RFC 3339, or as `date` and logs write it). In a query string its `+` may have become a space."""
    if not _TIME.fullmatch(text):
        return None
    try:
        time = datetime.fromisoformat(text[:11] + text[11:].replace(" ", "+").upper())
        return AtTime.of(time + timedelta(microseconds=500)).at_ms  # rounds to the nearest millisecond
    except ValueError, OverflowError:  # the first and last hours of the calendar don't exist in some time zones
        return None


def is_undo(moment: object) -> bool:
    """Returns whether a moment has the form of the undo of a rollback of many spaces."""
    return isinstance(moment, AtLabel) and moment.is_undo

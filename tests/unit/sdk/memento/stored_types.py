"""A state of every kind of declared type. Release 0.12.0 saved them with each Python from 3.11 on.

Some of their fingerprints contain the name of this module, so it cannot be moved.
"""

# ruff: noqa: UP006, UP007, UP035, UP037, UP045, UP046 - the older spellings are under test

import enum
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from typing import (
    Annotated,
    Any,
    Dict,
    Final,
    Generic,
    List,
    Literal,
    NewType,
    NotRequired,
    Optional,
    TypedDict,
    TypeVar,
    Union,
)
from uuid import UUID

import attrs
from msgspec import UNSET, Meta, Struct, UnsetType

T = TypeVar("T")
PlayerId = NewType("PlayerId", int)
# By the version of Unicode that added them. Python 3.11 has version 14.
GRIN_6, MELTING_14, PINK_HEART_15, IDEOGRAPH_15_1, HARP_16, ORCA_17 = (
    "😀\U0001fae0\U0001fa77\U0002ebf0\U0001fa89\U0001facd"
)

Colour = enum.Enum("Colour", {"RED": "red", "QUOTED": 'it\'s "\\u00e9"\n\u200d\xa0é'})
Rank = enum.IntEnum("Rank", "LOW HIGH")
Rights = enum.Flag("Rights", "READ WRITE")
OldEmoji = enum.Enum("OldEmoji", {"GRIN": GRIN_6, "MELTING": MELTING_14, "STAR": "*"})
NewEmoji = enum.Enum("NewEmoji", {"A": PINK_HEART_15, "B": IDEOGRAPH_15_1, "C": HARP_16, "D": ORCA_17, "E": GRIN_6})
ManyNewEmoji = enum.Enum("ManyNewEmoji", {f"E{code}": chr(code) for code in range(0x1FA70, 0x1FAF9)})


@dataclass
class Match:
    round: int = 1


@dataclass
class Tree:
    children: list["Tree"]


@dataclass
class Box(Generic[T]):
    item: T


@dataclass
class Bag:
    items: list[int] = field(default_factory=lambda: [1])


@attrs.define
class Point:
    x: int


class Options(TypedDict):
    size: int
    name: NotRequired[str]


class Cat(Struct, tag=True, rename="camel"):
    lives_left: Final[int]
    name: str | UnsetType = UNSET


class Heart(Struct, tag=PINK_HEART_15, tag_field="kind"):
    pass


STATES = {
    "scalars": (tuple[None, bool, int, float, str, bytes, bytearray], (None, True, 1, 1.5, "a", b"b", bytearray(b"c"))),
    "times": (
        tuple[datetime, date, time, timedelta],
        (datetime(2027, 1, 2, tzinfo=UTC), date(2027, 1, 2), time(3, 4), timedelta(5)),
    ),
    "decimal and uuid": (tuple[Decimal, UUID], (Decimal("1.10"), UUID(int=7))),
    "containers": (
        tuple[list[int], set[int], frozenset[int], tuple[int, ...], dict[int, Any], Sequence[int], Mapping[str, int]],
        ([1], {2}, frozenset({3}), (4,), {5: "a"}, [6], {"a": 7}),
    ),
    "bare dict": (dict, {"a": 1}),
    "typing.List": (List[Match], [Match()]),
    "typing.Dict": (Dict[str, Optional[int]], {"a": None}),
    "new type": (PlayerId, PlayerId(1)),
    "optional": (Optional[Match], Match(3)),
    "union with None": (Union[None, Match], None),
    "union": (Union[int, str], 1),
    "union of three": (Union[int, str, None], "a"),
    "annotated optional": (Annotated[Optional[Match], "note"], Match()),
    "nested union": (list[int | str | None], [1, "a", None]),
    "enums": (tuple[Colour, Rank, Rights], (Colour.QUOTED, Rank.HIGH, Rights.READ)),
    "old emoji": (OldEmoji, OldEmoji.GRIN),
    "new emoji": (NewEmoji, NewEmoji.A),
    "many new emoji": (ManyNewEmoji, ManyNewEmoji("\U0001fa77")),
    "literal": (Literal["b", "a", 1, None, HARP_16], "a"),
    "constraints": (
        tuple[
            Annotated[float, Meta(gt=0.1, multiple_of=0.5)], Annotated[str, Meta(pattern=f"a|{HARP_16}", max_length=3)]
        ],
        (1.0, "a"),
    ),
    "described number": (list[Annotated[int, Meta(description=f"lives {PINK_HEART_15}", ge=0)]], [1]),
    "described class": (list[Annotated[Optional[Match], Meta(title="match")]], [Match()]),
    "described generic": (list[Annotated[Box[Optional[int]], Meta(title="box")]], [Box(1)]),
    "described class with a factory": (list[Annotated[Bag, Meta(title="bag")]], [Bag()]),
    "recursive class": (Tree, Tree([Tree([])])),
    "generic dataclass": (Box[Match], Box(Match())),
    "attrs": (Point, Point(1)),
    "typed dict": (list[Options], [{"size": 1}]),
    "struct": (Cat, Cat(9)),
    "tag": (Heart, Heart()),
}

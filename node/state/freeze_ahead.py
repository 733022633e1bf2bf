"""Images made ahead of a freeze, some in each tick of the loop, while entries are applied in between.

A freeze takes one tick, so the changes of many entries are imaged before it. An object that changes after its image was
made is imaged again, at the freeze at the latest.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, Final, Generic, TypeVar

from lastgood_server.node.state.packed import AnyImage

SPACES_AHEAD: Final = 64  # images made in one tick, which takes about a millisecond
ROWS_AHEAD: Final = 512  # rows of each table in one tick,
AHEAD: Final = {"session": 128, "blob": 4_096}  # except for these tables
TICKS_MIN: Final = 1_000  # ticks allowed for images that writes change again and again, besides twice the usual number

Name = TypeVar("Name")
Image = TypeVar("Image")


class Images(Generic[Name, Image]):
    """Collects images of things of one kind before a freeze. `image_of` returns the present image, or None if the thing
    was deleted."""

    def __init__(
        self, image_of: Callable[[Name], Image | None], first: Iterable[Name] = (), newest: Name | None = None
    ) -> None:
        """`first`: the names that exist now. A list, because building a set of a million takes too long for one tick.
        `newest`: where names only rise, those above it have never been stored."""
        self.stale: set[Name] = set()  # to be imaged, for the first time or again
        self._first = list(first)
        self.made: dict[Name, Image] = {}
        self.gone: set[Name] = set()
        self._image_of = image_of
        self._newest: Any = newest

    def __len__(self) -> int:
        """Returns how many are left to be imaged. Some may count twice."""
        return len(self._first) + len(self.stale)

    def make_some(self, many: int) -> bool:
        """Makes up to `many` images. Returns whether more than that are left."""
        stale, at = self.stale, max(len(self._first) - many, 0)
        names = self._first[at:]
        del self._first[at:]
        names += [stale.pop() for _ in range(min(many - len(names), len(stale)))]
        for name in names:
            self.make(name)
        return len(self) > many

    def make(self, name: Name) -> None:
        """Makes the image of `name` now."""
        self.stale.discard(name)
        image = self._image_of(name)
        if image is None:
            self.made.pop(name, None)
            if self._newest is None or name <= self._newest:
                self.gone.add(name)
        else:
            self.gone.discard(name)
            self.made[name] = image


class Preparation:
    """Images of spaces and of table rows that the next freeze needs, made a few at a time before it."""

    def __init__(self, spaces: Images[int, AnyImage], tables: dict[str, Images[Any, Any]]) -> None:
        self.spaces = spaces
        self.tables = tables
        self._ticks_left: int | None = None

    def note(self, spaces: set[int], rows: dict[str, set[Any]]) -> None:
        """Notes that these spaces and rows have changed, so their images are made again."""
        self.spaces.stale |= spaces
        for name, changed in rows.items():
            self.tables[name].stale |= changed

    def make_some(self) -> bool:
        """Makes the images of one tick. Returns False once the freeze may make the rest: because few are left, or
        because writes have changed images faster than ticks make them for a long time."""
        if self._ticks_left is None:
            self._ticks_left = TICKS_MIN + 2 * self._ticks()
        self._ticks_left -= 1
        kinds = [self.spaces.make_some(SPACES_AHEAD)]
        kinds += [rows.make_some(AHEAD.get(name, ROWS_AHEAD)) for name, rows in self.tables.items()]
        return any(kinds) and self._ticks_left > 0

    def _ticks(self) -> int:
        """Estimates how many ticks are left if nothing changes again."""
        rows = (len(rows) // AHEAD.get(name, ROWS_AHEAD) for name, rows in self.tables.items())
        return max(len(self.spaces) // SPACES_AHEAD, *rows)

    def finish(self) -> None:
        """Makes all images that are left. Called by the freeze."""
        for kind in (self.spaces, *self.tables.values()):
            kind.make_some(len(kind))

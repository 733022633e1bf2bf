"""Prepares the images for a freeze over several ticks of the event loop, while entries continue to be applied.

An image is an immutable copy of a space or of a table row. The freeze itself must complete in one tick, so most images
are captured in advance. An object that changes afterwards becomes stale, and is captured again during the freeze at the
latest.
"""

from collections.abc import Callable, Iterable
from typing import Any, Final

from lastgood_server.node.state.packed import AnyImage

SPACES_AHEAD: Final = 64  # spaces captured per tick, which takes about a millisecond
ROWS_PER_TICK: Final = 512  # default number of rows captured per table and tick
ROWS_PER_TICK_BY_TABLE: Final = {"session": 128, "blob": 4_096}
TICK_BUDGET_MIN: Final = 1_000  # a preparation may take this many ticks plus twice its initial estimate


class Images[Name, Image]:
    """Collects the images of spaces, or of the rows of one table, before a freeze."""

    def __init__(
        self,
        image_of: Callable[[Name], Image | None],
        initial_names: Iterable[Name] = (),
        newest_stored: Name | None = None,
    ) -> None:
        """`image_of` returns the current image of an object, or None if the object has been deleted.

        `initial_names` are captured even if they do not change. If names are increasing numbers, those above
        `newest_stored` have never been stored, so their deletion need not be recorded.
        """
        self.stale: set[Name] = set()  # names whose image is missing or outdated
        self._initial_names = list(initial_names)  # building a set of a million names would not fit into one tick
        self.captured: dict[Name, Image] = {}
        self.deleted: set[Name] = set()
        self._image_of = image_of
        self._newest_stored: Any = newest_stored

    def __len__(self) -> int:
        """Returns how many images remain to be captured. Some may be counted twice."""
        return len(self._initial_names) + len(self.stale)

    def capture_some(self, count_max: int) -> bool:
        """Captures up to `count_max` images. Returns whether more than `count_max` still remain."""
        stale = self.stale
        batch_start = max(len(self._initial_names) - count_max, 0)
        names = self._initial_names[batch_start:]
        del self._initial_names[batch_start:]
        names += [stale.pop() for _ in range(min(count_max - len(names), len(stale)))]
        for name in names:
            self.capture(name)
        return len(self) > count_max

    def capture(self, name: Name) -> None:
        """Captures the current image of an object, or records that it has been deleted."""
        self.stale.discard(name)
        image = self._image_of(name)
        if image is None:
            self.captured.pop(name, None)
            if self._newest_stored is None or name <= self._newest_stored:
                self.deleted.add(name)
        else:
            self.deleted.discard(name)
            self.captured[name] = image


class Preparation:
    """Collects the images of spaces and table rows for the next freeze, a few at a time."""

    def __init__(self, spaces: Images[int, AnyImage], tables: dict[str, Images[Any, Any]]) -> None:
        self.spaces = spaces
        self.tables = tables
        self._ticks_left: int | None = None

    def mark_stale(self, spaces: set[int], rows: dict[str, set[Any]]) -> None:
        """Records that these spaces and rows have changed, so that their images are captured again.

        `spaces` holds uids, and `rows` maps the name of a table to the names of its changed rows.
        """
        self.spaces.stale |= spaces
        for name, changed_names in rows.items():
            self.tables[name].stale |= changed_names

    def capture_some(self) -> bool:
        """Captures one tick's worth of images. Returns False once the freeze should capture the rest.

        That is the case when few remain, or when the budget of ticks is spent because writes keep making images stale.
        """
        if self._ticks_left is None:
            self._ticks_left = TICK_BUDGET_MIN + 2 * self._estimate_ticks()
        self._ticks_left -= 1
        has_more = [self.spaces.capture_some(SPACES_AHEAD)]
        has_more += [
            rows.capture_some(ROWS_PER_TICK_BY_TABLE.get(name, ROWS_PER_TICK)) for name, rows in self.tables.items()
        ]
        return any(has_more) and self._ticks_left > 0

    def _estimate_ticks(self) -> int:
        """Estimates how many ticks are left if nothing changes again."""
        table_ticks = (
            len(rows) // ROWS_PER_TICK_BY_TABLE.get(name, ROWS_PER_TICK) for name, rows in self.tables.items()
        )
        return max(len(self.spaces) // SPACES_AHEAD, *table_ticks)

    def finish(self) -> None:
        """Captures all remaining images, as part of the freeze."""
        for images in (self.spaces, *self.tables.values()):
            images.capture_some(len(images))

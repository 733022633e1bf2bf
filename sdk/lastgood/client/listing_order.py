"""The order of a state listing, in which the pages of a fleet's clusters are merged."""

from collections.abc import Collection
from typing import NamedTuple

from lastgood.api.many_states import ListedState, StatePage


def _position(row: ListedState) -> str:
    return row.cursor or row.space


class ListingOrder(NamedTuple):
    """Compares positions, which are names, or the cursors of a listing with `order_by`."""

    is_descending: bool

    def precedes(self, position: str, other: str) -> bool:
        return position > other if self.is_descending else position < other

    def rows_after(self, page: StatePage, position: str) -> list[ListedState]:
        return [row for row in page.states if self.precedes(position, _position(row))]

    def merge(self, pages: Collection[StatePage]) -> StatePage:
        """Merges one page of each cluster, up to the last position that all of them have reached."""
        ends = sorted((page.next for page in pages if page.next is not None), reverse=self.is_descending)
        end = ends[0] if ends else None
        rows = [row for page in pages for row in page.states if end is None or not self.precedes(end, _position(row))]
        rows.sort(key=_position, reverse=self.is_descending)
        return StatePage(rows, end, sum(page.seen for page in pages), sum(page.unknown for page in pages))

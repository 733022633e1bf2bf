"""Ensures that the pages of a listing come from one space.

A space that is created under the name of a deleted one uses the same versions, snapshot IDs and page numbers again.
"""

from collections.abc import Awaitable, Callable
from typing import Any

from lastgood.answers import SpaceInfo
from lastgood.errors import NotFound
from lastgood.requests import GetSpace


def deleted_while_reading(name: str) -> NotFound:
    return NotFound(f"space {name!r} was deleted while it was being read, and another space has its name now")


class SameSpacePages[Page]:
    """Requests the pages of one listing. If there are several, it looks up the space after each of them.

    `ask` sends any request, and `fetch` that of a page. `uid` identifies the space that last had the name.
    """

    def __init__(
        self,
        ask: Callable[[GetSpace], Awaitable[SpaceInfo]],
        uid: int,
        fetch: Callable[[Any], Awaitable[Page]],
        is_last: Callable[[Page], bool],
    ) -> None:
        self._ask = ask
        self._uid = uid
        self._fetch = fetch
        self._is_last = is_last
        self._is_first_page = True

    async def __call__(self, request: Any) -> Page:
        while True:
            page = await self._fetch(request)
            if self._is_first_page and self._is_last(page):
                return page
            uid = (await self._ask(GetSpace(space=request.space))).uid
            if uid == self._uid:
                self._is_first_page = False
                return page
            if not self._is_first_page:
                raise deleted_while_reading(request.space)
            self._uid = uid  # The handle is older than the space, and it is unknown which of them the page is from.

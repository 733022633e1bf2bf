"""The result of a finite listing in the asynchronous client, which can be iterated or awaited."""

from collections.abc import AsyncGenerator, AsyncIterator, Generator
from typing import Any


class AwaitedListing[T](list[T]):
    """Supports `async for`, because a wrapper for tracing may await every awaitable result before it returns it.

    It is saved like a plain list, unlike other subclasses.
    """

    __slots__ = ()

    async def __aiter__(self) -> AsyncIterator[T]:
        for item in self:
            yield item


class Listing[T](AsyncGenerator[T]):
    """Use `async for` to fetch the items page by page, or `await` to get all of them as a list.

    >>> [space.name for space in await store.spaces(room.name)] == [room.name]
    True
    """

    def __init__(self, items: AsyncGenerator[T]) -> None:
        self._items = items
        self._was_awaited = False

    async def asend(self, value: None) -> T:
        return await self._items.asend(value)

    async def athrow(self, *error: Any) -> T:
        return await self._items.athrow(*error)

    async def aclose(self) -> None:
        await self._items.aclose()  # the inherited method fails if the generator has already ended

    def __await__(self) -> Generator[Any, None, list[T]]:
        if self._was_awaited:  # an empty list would look like a valid result
            raise RuntimeError("this listing has already been awaited; call the method again for a new one")
        self._was_awaited = True
        return self._collect().__await__()

    async def _collect(self) -> list[T]:
        return AwaitedListing([item async for item in self._items])

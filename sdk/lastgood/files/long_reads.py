"""Long reads for clients that may change nothing: no snapshot is taken, and all parts are read from one version."""

from __future__ import annotations

from asyncio import gather
from collections.abc import Awaitable, Sequence

from lastgood.answers import Read, Snapshot, SpaceInfo
from lastgood.protocols import MomentLike, SnapshotLike
from lastgood.space import Space
from lastgood.store import Store


class SpaceAtVersion(Space):
    """Space as it was in `seen`. It can be read for as long as the undo window reaches back to that version."""

    def __init__(self, store: Store, seen: SpaceInfo) -> None:
        super().__init__(store, seen)
        self.seen = seen

    def read_version(
        self,
        offset: int = 0,
        length: int | None = None,
        *,
        at_lvc: int | None = None,
        snapshot: SnapshotLike | None = None,
        stale: bool = False,
        at: MomentLike | None = None,
    ) -> Awaitable[Read]:
        """Reads from the version in `seen`; `at_lvc`, `snapshot` and `at` are ignored. Raises OutsideWindow."""
        return super().read_version(offset, length, at_lvc=self.seen.lvc, stale=stale)

    def read_pages(self, snapshot: SnapshotLike, ranges: Sequence[tuple[int, int]]) -> Awaitable[Read]:
        """Reads whole pages of that version, and returns them joined."""
        return self._pages_of(ranges)

    async def _pages_of(self, ranges: Sequence[tuple[int, int]]) -> Read:
        async def piece(first: int, count: int) -> bytes:
            start, length = first * self.page_size, count * self.page_size
            within = min(length, self.seen.size - start)
            data = (await self.read_version(start, within)).data if within > 0 else b""
            return data.ljust(length, b"\0")

        data = b"".join(await gather(*(piece(first, count) for first, count in ranges)))
        return Read(data=data, lvc=self.seen.lvc, epoch=self.seen.epoch, uid=self.seen.uid)

    def as_snapshot(self) -> Snapshot:
        """Describes the version as a snapshot, without an id and a checksum."""
        seen = self.seen
        return Snapshot(
            id=0,
            label=None,
            space=seen.name,
            uid=seen.uid,
            kind="full",
            reason="requested",
            base=None,
            lvc=seen.lvc,
            epoch=seen.epoch,
            root=None,
            size=seen.size,
            pages=seen.pages,
            dirty_pages=seen.pages,
            bytes=seen.pages * seen.page_size,
            index=0,
            created=seen.created,
            expires=None,
            pins=[],
        )

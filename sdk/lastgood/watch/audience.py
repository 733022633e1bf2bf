"""Keeps track of which clients of a service have taken the state that a rollback brought back. No I/O."""

from __future__ import annotations

import asyncio
from collections.abc import Hashable
from typing import Generic, NamedTuple, TypeVar

Client = TypeVar("Client", bound=Hashable)


class Resynced(NamedTuple):
    """Result of a resync: `behind` of `clients` have not yet confirmed the state of `epoch`.

    >>> lastgood.Resynced(epoch=8, clients=1000, behind=2).whole
    False
    """

    epoch: int
    clients: int
    behind: int

    @property
    def whole(self) -> bool:
        return self.behind == 0


class Audience(Generic[Client]):
    """Clients of a service (any hashable objects), each with the epoch of the state that it has.

    After a rollback all clients are behind. The service sends them the state, they confirm it, and the audience counts:

        audience = lastgood.Audience(room.epoch)
        audience.join(player)
        async for back in room.rollbacks():
            state = await room.load()
            for player in audience.turn(back.epoch):
                player.send(state, back.epoch)                # when the player confirms it: audience.resynced(…)
            print(await audience.settled(timeout_s=5))        # Resynced(epoch=8, clients=1000, behind=2)

    A client that has left is not waited for. For use on one event loop; only `settled` waits.

    >>> audience = lastgood.Audience(epoch=1)
    >>> audience.join("ann"), audience.join("bob"), len(audience)
    (True, True, 2)
    >>> audience.turn(epoch=2)
    ['ann', 'bob']
    >>> audience.resynced("ann", epoch=2), audience.behind, audience.resync
    (True, ['bob'], Resynced(epoch=2, clients=2, behind=1))
    >>> audience.leave("bob")
    >>> (await audience.settled(timeout_s=5)).whole
    True
    """

    def __init__(self, epoch: int) -> None:
        self.epoch = epoch
        self._epochs: dict[Client, int] = {}
        self._behind: dict[Client, None] = {}
        self._changed = asyncio.Event()

    def __len__(self) -> int:
        return len(self._epochs)

    @property
    def behind(self) -> list[Client]:
        """Clients with an older epoch, in the order in which they joined or fell behind."""
        return list(self._behind)

    @property
    def resync(self) -> Resynced:
        return Resynced(self.epoch, len(self._epochs), len(self._behind))

    def join(self, client: Client, epoch: int | None = None) -> bool:
        """Adds a client that has the state of `epoch` (by default the current one). Returns False if it is behind."""
        self._epochs[client] = self.epoch if epoch is None else epoch
        return self._file(client)

    def leave(self, client: Client) -> None:
        """Removes a client, behind or not. Idempotent."""
        self._epochs.pop(client, None)
        self._behind.pop(client, None)
        self._tell()

    def turn(self, epoch: int) -> list[Client]:
        """Notes that the space is in a new epoch. Returns the clients with an older one, which need the new state.

        An epoch that is not newer changes nothing.
        """
        if epoch > self.epoch:
            self.epoch = epoch
            for client in self._epochs:
                self._file(client)
        return self.behind

    def resynced(self, client: Client, epoch: int) -> bool:
        """Notes that a client has taken the state of `epoch`.

        Returns False if the client needs a newer state by now, or has not joined.
        """
        if client not in self._epochs:
            return False
        self._epochs[client] = max(epoch, self._epochs[client])
        return self._file(client)

    def _file(self, client: Client) -> bool:
        in_line = self._epochs[client] >= self.epoch
        if in_line:
            self._behind.pop(client, None)
            self._tell()
        else:
            self._behind[client] = None
        return in_line

    def _tell(self) -> None:
        if not self._behind:
            self._changed.set()

    async def settled(self, timeout_s: float | None = None) -> Resynced:
        """Waits until no client is behind, including any that fall behind during the wait. On timeout, the result's
        `behind` reports the remaining clients.
        """
        try:
            async with asyncio.timeout(timeout_s):
                while self._behind:
                    self._changed.clear()
                    await self._changed.wait()
        except TimeoutError:
            pass
        return self.resync

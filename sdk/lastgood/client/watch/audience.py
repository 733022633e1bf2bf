"""Tracks which clients of a service have received the state that a rollback restored. It performs no I/O."""

import asyncio
from collections.abc import Hashable
from typing import NamedTuple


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
        """Whether all clients have confirmed the state."""
        return self.behind == 0


class Audience[Client: Hashable]:
    """Tracks the epoch of the state that each client of a service has. A client can be any hashable object.

    After a rollback, all clients are behind. The service sends them the state and records their confirmations:

        audience = lastgood.Audience(room.epoch)
        audience.join(player)
        async for rollback in room.rollbacks():
            state = await room.load()
            for player in audience.turn(rollback.epoch):
                player.send(state, rollback.epoch)            # when the player confirms it: audience.resynced(…)
            print(await audience.settled(timeout_s=5))        # Resynced(epoch=8, clients=1000, behind=2)

    `settled` does not wait for clients that have left. Use an audience on only one event loop.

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
        self._behind: dict[Client, None] = {}  # the ordered set of clients whose epoch is below `self.epoch`
        self._settled_event = asyncio.Event()

    def __len__(self) -> int:
        return len(self._epochs)

    @property
    def behind(self) -> list[Client]:
        """Clients with an older epoch, in the order in which they joined or fell behind."""
        return list(self._behind)

    @property
    def resync(self) -> Resynced:
        """The progress of the current resynchronization."""
        return Resynced(self.epoch, len(self._epochs), len(self._behind))

    def join(self, client: Client, epoch: int | None = None) -> bool:
        """Adds a client that has the state of `epoch` (by default the current one). Returns False if it is behind."""
        self._epochs[client] = self.epoch if epoch is None else epoch
        return self._update_status(client)

    def leave(self, client: Client) -> None:
        """Removes a client, behind or not. Idempotent."""
        self._epochs.pop(client, None)
        self._behind.pop(client, None)
        self._notify_if_settled()

    def turn(self, epoch: int) -> list[Client]:
        """Advances to a new epoch. Returns the clients with an older one, which need the new state.

        An epoch that is not newer changes nothing.
        """
        if epoch > self.epoch:
            self.epoch = epoch
            for client in self._epochs:
                self._update_status(client)
        return self.behind

    def resynced(self, client: Client, epoch: int) -> bool:
        """Records that a client has confirmed the state of `epoch`.

        Returns False if the client needs a newer state by now, or has not joined.
        """
        if client not in self._epochs:
            return False
        self._epochs[client] = max(epoch, self._epochs[client])
        return self._update_status(client)

    def _update_status(self, client: Client) -> bool:
        """Adds the client to `_behind` or removes it. Returns whether the client is up to date."""
        is_current = self._epochs[client] >= self.epoch
        if is_current:
            self._behind.pop(client, None)
            self._notify_if_settled()
        else:
            self._behind[client] = None
        return is_current

    def _notify_if_settled(self) -> None:
        if not self._behind:
            self._settled_event.set()

    async def settled(self, timeout_s: float | None = None) -> Resynced:
        """Waits until no client is behind, including any that fall behind during the wait. On timeout, the result's
        `behind` reports the remaining clients.
        """
        try:
            async with asyncio.timeout(timeout_s):
                while self._behind:
                    self._settled_event.clear()
                    await self._settled_event.wait()
        except TimeoutError:
            pass
        return self.resync

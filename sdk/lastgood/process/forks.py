"""Closes connections and locks in a forked child: they belong to the process that opened them.

A forked child has a copy of every descriptor. As long as one copy is open, the kernel keeps the connection alive and
the lock held. So a worker that outlives its parent would keep the parent's guards and the folders of its arenas.
"""

from __future__ import annotations

import os
import socket
import threading
from typing import Any, Final, Protocol
from weakref import WeakSet

FORKED: Final = "this client was opened before a fork and is the parent's: connect again in this process"


class Owned(Protocol):
    """Object that must be told when the process has forked."""

    def _forked(self) -> None:
        """Releases the object in the child, where no other code runs yet. Must not send anything: connections are
        shared."""
        ...


opening: Final = threading.RLock()
"""Held from before an object is opened until it is registered, so that the process does not fork in between."""
_owned: Final[WeakSet[Owned]] = WeakSet()


def own(thing: Owned) -> None:
    """Registers an object, so that `_forked` is called on it in each child of this process."""
    _owned.add(thing)


class OwnSocket(socket.socket):
    """Socket of a client, which a forked child closes."""

    def _forked(self) -> None:
        """Closes the connection but keeps its number in use: the parent's event loop knows the number, and would
        close another file that gets it."""
        number = self.fileno()
        if number >= 0:
            os.close(number)  # first: the process may have as many open files as it can
            nowhere = os.open("/", os.O_RDONLY | os.O_CLOEXEC)
            if nowhere != number:
                os.dup2(nowhere, number, inheritable=False)
                os.close(nowhere)


def open_socket(address: tuple[Any, ...]) -> OwnSocket:
    """Opens a socket for an address as `socket.getaddrinfo` returns it."""
    with opening:
        made = OwnSocket(*address[:3])
        own(made)
    return made


def _in_child() -> None:
    try:
        for thing in list(_owned):
            thing._forked()
    finally:
        opening.release()


if hasattr(os, "register_at_fork"):  # Windows cannot fork
    os.register_at_fork(before=opening.acquire, after_in_parent=opening.release, after_in_child=_in_child)

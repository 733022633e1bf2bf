"""Closes inherited connections and locks in a forked child, because they belong to the parent.

A forked child has a copy of every descriptor. While any copy is open, the kernel keeps the connection alive or the lock
held. A child that outlives its parent would therefore keep the parent's guards open and the directories of its arenas
(`lastgood.arena`) locked.
"""

import logging  # noqa: F401 - with its hook registered first, a fork waits for `fork_lock` before it locks logging
import os
import socket
import threading
from typing import Any, Final, Protocol
from weakref import WeakSet

# The error message for a client that is used in a forked child.
FORKED: Final = "this client was opened before a fork and is the parent's: connect again in this process"


class ForkAware(Protocol):
    """A resource that must be released in a forked child."""

    def _forked(self) -> None:
        """Releases the resource before the child continues. It must send nothing, as the parent shares connections."""
        ...


fork_lock: Final = threading.RLock()
"""Held from before an object is opened until it is registered, so that the process does not fork in between."""
_resources: Final[WeakSet[ForkAware]] = WeakSet()


def release_on_fork(resource: ForkAware) -> None:
    """Registers an object, so that `_forked` is called on it in each child of this process."""
    _resources.add(resource)


class CloseOnForkSocket(socket.socket):
    """A client socket that is closed in a forked child."""

    def _forked(self) -> None:
        """Closes the connection, but keeps its descriptor number occupied.

        The inherited event loop still refers to that number, and would close any other file that reused it.
        """
        fd = self.fileno()
        if fd >= 0:
            os.close(fd)  # this comes first, because the process may be at its limit of open files
            placeholder_fd = os.open("/", os.O_RDONLY | os.O_CLOEXEC)
            if placeholder_fd != fd:
                os.dup2(placeholder_fd, fd, inheritable=False)
                os.close(placeholder_fd)


def open_socket(address: tuple[Any, ...]) -> CloseOnForkSocket:
    """Opens a socket for an address as `socket.getaddrinfo` returns it."""
    with fork_lock:
        client_socket = CloseOnForkSocket(*address[:3])
        release_on_fork(client_socket)
    return client_socket


def _release_in_child() -> None:
    try:
        for resource in list(_resources):
            resource._forked()
    finally:
        fork_lock.release()


if hasattr(os, "register_at_fork"):  # Windows cannot fork
    os.register_at_fork(before=fork_lock.acquire, after_in_parent=fork_lock.release, after_in_child=_release_in_child)

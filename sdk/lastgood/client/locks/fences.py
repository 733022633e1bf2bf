"""Decides which writes carry the token of a lock, so that the nodes refuse them once the lock has passed on.

Like a guard's block, a lock's block includes the tasks that it starts, even after it has ended. The other tasks of the
process are ordinary writers, because a lock does not exclude those.
"""

import asyncio
from collections.abc import Callable, Collection
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Final

from msgspec import UNSET, UnsetType

from lastgood.client.updates import Updater
from lastgood.errors import LockLost


@dataclass(eq=False, slots=True)
class HeldLock:
    """One acquisition of a lock."""

    store: Updater  # the client of the lock's cluster
    name: str
    token: int
    lease: int
    entered_by: object = None  # the task or thread that runs the block
    interrupt: Callable[[], None] | None = None  # cancels an asynchronous block
    lost_reason: str | None = None
    release: asyncio.Task[bool] | None = None  # set once the block has ended
    has_tasks: bool = True  # false if the tasks that inherited the block may be unrelated to it

    def mark_lost(self, reason: str) -> None:
        if self.lost_reason is None:
            self.lost_reason = reason
            if self.interrupt is not None:
                self.interrupt()

    def lost_error(self) -> LockLost:
        return LockLost(f"the lock {self.name!r} was lost: {self.lost_reason}")

    def token_for_write(self) -> int:
        """Raises LockLost if the write is bound to fail. A program would answer StaleEpoch by loading and retrying."""
        if self.lost_reason is not None:
            raise self.lost_error()
        if self.release is not None:
            raise LockLost(
                f"the block of the lock {self.name!r} has ended, so its tasks and the handles of lock.space() can no "
                "longer write to that space; await the tasks within the block, or start them outside it"
            )
        return self.token


_enclosing_locks: Final[ContextVar[tuple[HeldLock, ...]]] = ContextVar("lastgood_enclosing_locks", default=())


def enter_block(held_lock: HeldLock) -> None:
    """Fences the writes of the calling task or thread, and of those that inherit its context."""
    _enclosing_locks.set((held_lock, *_enclosing_locks.get()))


def leave_block(held_lock: HeldLock) -> None:
    _enclosing_locks.set(tuple(outer for outer in _enclosing_locks.get() if outer is not held_lock))


def find_enclosing_lock(store: Updater, name: str) -> HeldLock | None:
    """Returns the innermost lock of this name and client. The clients of a fleet's clusters count as one."""
    for held_lock in _enclosing_locks.get():
        if (
            held_lock.name == name
            and held_lock.has_tasks
            and (held_lock.store._fleet or held_lock.store) is (store._fleet or store)
        ):
            return held_lock
    return None


def lock_token(store: Updater, name: str, held_lock: HeldLock | None = None) -> int | UnsetType:
    """Returns the `owner` for a change of a space, from `held_lock` or from the caller's block. Raises LockLost."""
    held_lock = held_lock or find_enclosing_lock(store, name)
    return UNSET if held_lock is None else held_lock.token_for_write()


def lock_tokens(store: Updater, names: Collection[str] | None, prefix: str | None) -> dict[str, int]:
    """Returns the tokens of the caller's blocks for `names`, or else for the names with `prefix`. Raises LockLost."""
    tokens = {}
    for name in {held_lock.name for held_lock in _enclosing_locks.get()}:
        is_selected = name in names if names else prefix is not None and name.startswith(prefix)
        if is_selected and (token := lock_token(store, name)):
            tokens[name] = token
    return tokens

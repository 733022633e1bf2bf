"""Names the right method when a program calls one that other stores have, such as `store.list()`."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from inspect import getattr_static
from typing import Final, NoReturn

# Each table maps the right spelling to the names that users guess for it.
STORE_GUESSES: Final = {
    "states(prefix) for states, or spaces(prefix) for names and sizes": "list ls keys scan list_states list_spaces",
    "get(name)": "load read state get_state exists",
    "put(name, value)": "save set write put_state",
    "delete(name)": "remove delete_space",
    "delete_many(prefix=..., idle=...)": "delete_prefix delete_all expire",
    "space(name, create=True)": "create create_space open_space get_space room",
    "change([name], function), or change(function) of space(name)": "update modify",
    "snapshot_many(prefix=..., label=...), or snapshot(label) of space(name)": "snapshot create_snapshot",
    "snapshots(prefix)": "list_snapshots",
    "rollback(names=[name], to=...), or restore_space(name) for a deleted space": "restore revert undo undelete",
    "changed(prefix, since=...)": "changes",
    "diff_state(moment) of space(name)": "diff diff_state compare",
    "log(path) of space(name)": "log versions",
    "cluster()": "status health nodes members leader",
    "the command `lastgood backup`": "backup",
}
SPACE_GUESSES: Final = {
    "load()": "get state value get_state",
    "save(value)": "put set put_state",
    "change(function)": "update modify",
    "log(path), which returns an iterator": "history versions changes changed",
    "diff_state(moment)": "compare state_diff",
    "rollback(to=...)": "restore revert undo",
    "snapshot(label)": "create_snapshot take_snapshot",
    "snapshots(), which returns an iterator": "list_snapshots",
    "info(), whose lvc is the version": "version lvc",
    "repair(name, function, names=[space], since=...) of the store": "repair",
    "delete()": "remove",
}


class _Guess:
    """A name that a class lacks. Unlike `__getattr__`, it does not slow down the access to all other attributes."""

    def __init__(self, name: str, spelling: str) -> None:
        self._name = name
        self._spelling = spelling

    def __get__(self, instance: object, owner: type) -> NoReturn:
        raise AttributeError(f"{owner.__name__!r} object has no attribute {self._name!r}; use {self._spelling}")


class _Guesses:
    def __dir__(self) -> list[str]:
        """Omits the guesses, so that an interactive prompt does not complete them."""
        return [name for name in super().__dir__() if not isinstance(getattr_static(self, name), _Guess)]


class StoreGuesses(_Guesses):
    """The base of both kinds of `Store`. Its attributes are added at run time, so type checkers still reject them."""


class SpaceGuesses(_Guesses):
    """The base of both kinds of `Space`."""


@contextmanager
def explain_change_by_name(spaces: object) -> Iterator[None]:
    """Explains the failure of a function that expects a state, but receives a list of one state from `Store.change`."""
    try:
        yield
    except (TypeError, AttributeError) as error:
        if isinstance(spaces, str) and "list" in str(error).lower():
            error.add_note(
                "Store.change passes a list of states to the function; "
                f"to receive one state, use change(function) of space({spaces!r})"
            )
        raise


def _add_guesses(base: type, guesses: Mapping[str, str]) -> None:
    for spelling, names in guesses.items():
        for name in names.split():
            setattr(base, name, _Guess(name, spelling))


_add_guesses(StoreGuesses, STORE_GUESSES)
_add_guesses(SpaceGuesses, SPACE_GUESSES)

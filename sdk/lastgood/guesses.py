"""Names the right method when a program calls one that other stores have, such as `store.list()`."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final, NoReturn

# Each table maps the right spelling to the names that users guess for it.
STORE_GUESSES: Final = {
    "states(prefix) for states, or spaces(prefix) for names and sizes": "list ls keys scan list_states list_spaces",
    "get(name)": "load read state get_state exists",
    "put(name, value)": "save set write put_state",
    "delete(name)": "remove delete_space",
    "space(name, create=True)": "create create_space open_space get_space room",
    "change([name], function), or change(function) of space(name)": "update modify",
    "snapshot_many(prefix=..., label=...), or snapshot(label) of space(name)": "snapshot create_snapshot",
    "snapshots(prefix)": "list_snapshots",
    "rollback(prefix, to=...), or restore_space(name) for a deleted space": "restore revert undo undelete",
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
    "log(path)": "history versions changes changed",
    "diff_state(moment)": "compare state_diff",
    "rollback(to=...)": "restore revert undo",
    "snapshot(label)": "create_snapshot take_snapshot",
    "snapshots()": "list_snapshots",
    "info(), whose lvc is the version": "version lvc",
    "repair(name, function, names=[space], since=...) of the store": "repair",
    "delete()": "remove",
}


def explain_missing_attribute(guesses: Mapping[str, str]) -> Callable[[object, str], NoReturn]:
    """Returns a `__getattr__` whose error names the right spelling. Hide it from type checkers, so that they warn."""
    spelling_by_guess = {guess: spelling for spelling, names in guesses.items() for guess in names.split()}

    def raise_attribute_error(owner: object, name: str) -> NoReturn:
        message = f"{type(owner).__name__!r} object has no attribute {name!r}"
        if name in spelling_by_guess:
            message += f"; use {spelling_by_guess[name]}"
        raise AttributeError(message)

    return raise_attribute_error

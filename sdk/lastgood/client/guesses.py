"""Names the right method when a program calls one that other stores have, such as `store.list()`."""

from collections.abc import Callable, Mapping
from functools import wraps
from typing import TYPE_CHECKING, Any, ClassVar, Final, cast

# Each table maps the right spelling to the names that users guess for it.
STORE_GUESSES: Final = {
    "states(prefix) for states, or spaces(prefix) for names and sizes": "list ls keys scan list_states list_spaces",
    "get(name)": "load read state get_state exists",
    "put(name, value)": "save set write put_state",
    "delete(name)": "remove delete_space",
    "delete_many(prefix=..., idle=...)": "delete_prefix delete_all",
    "put(name, value, ttl=...)": "setex psetex",
    "expire(name, ttl), where a ttl of None removes the deadline": "set_ttl touch persist pexpire expire_at expireat",
    "get(name, ttl=...)": "getex",
    "space_info(name).expires": "ttl pttl get_ttl expires",
    "space(name, create=True)": "create create_space open_space get_space room",
    "change(name, function)": "update modify",
    "snapshot_many(prefix=..., label=...), or snapshot(label) of space(name)": "snapshot create_snapshot",
    "snapshots(prefix)": "list_snapshots",
    "rollback(names=[name], to=...), or restore_space(name) for a deleted space": "restore revert undo undelete",
    "rollback(..., dry_run=True)": "rollback_dry_run",
    "changed(prefix, since=...)": "changes",
    "diff_state(moment) of space(name)": "diff diff_state compare",
    "log(path) of space(name)": "log versions",
    "lock(name) as a context manager": "acquire acquire_lock mutex lease elect",
    "cluster()": "status health nodes members leader",
    "the command `lastgood backup`": "backup",
}
SPACE_GUESSES: Final = {
    "load()": "get state value get_state",
    "save(state) for a loaded state, or put(value) to overwrite": "set put_state",
    "change(function)": "update modify",
    "log(path), which returns an iterator": "history versions changes changed",
    "diff_state(moment)": "compare state_diff",
    "rollback(to=...)": "restore revert undo",
    "rollback(..., dry_run=True)": "rollback_dry_run",
    "snapshot(label)": "create_snapshot take_snapshot",
    "snapshots(), which returns an iterator": "list_snapshots",
    "info().version": "version lvc",
    "repair(name, function, names=[space], since=...) of the store": "repair",
    "delete()": "remove",
    "lock(name) of the store": "lock",
    "expire(name, ttl) of the store": "expire set_ttl touch persist",
    "info().expires": "ttl expires",
}
# Programs may use these attributes, but they exist for the command line and for other parts of the SDK.
_INTERNAL_NAMES: Final = frozenset(
    {"ask", "background", "door", "home", "idempotency_key", "settled", "still_served", "stream", "tell_transfer"}
)


class _Guesses:
    _guesses: ClassVar[Mapping[str, str]]

    def __dir__(self) -> list[str]:
        """Omits the internal names, so that an interactive prompt does not complete them."""
        return [name for name in super().__dir__() if name not in _INTERNAL_NAMES]

    if not TYPE_CHECKING:  # A type checker would accept every name.

        def __getattr__(self, name: str) -> object:
            for spelling, guessed_names in self._guesses.items():
                if name in guessed_names.split():
                    raise AttributeError(f"{type(self).__name__!r} object has no attribute {name!r}; use {spelling}")
            return object.__getattribute__(self, name)  # raises the original error, which may come from a property


class StoreGuesses(_Guesses):
    """The base of both kinds of `Store`."""

    _guesses = STORE_GUESSES


class SpaceGuesses(_Guesses):
    """The base of both kinds of `Space`."""

    _guesses = SPACE_GUESSES


def explain_positional_prefix[Method: Callable[..., Any]](rollback: Method) -> Method:
    """Shows the right keywords for `store.rollback("room-1")`, which could mean one space or a prefix."""

    @wraps(rollback)
    async def call(store: object, /, *args: object, **kwargs: object) -> object:
        if args:
            raise TypeError(
                f"rollback() takes only keyword arguments: pass names=[{args[0]!r}] for that space, "
                f"or prefix={args[0]!r} for all spaces whose names start with it"
            )
        return await rollback(store, **kwargs)

    return cast("Method", call)

"""Requests and responses of the key-value store. consul.py declares Consul's API for the same keys.

`operation.py` defines the base classes (`Question` is a read, `Accountable` is a logged change) and `reach`, the access
of restricted tokens.
"""

from typing import Annotated, Final, Literal

from msgspec import UNSET, Meta, Struct, UnsetType

from lastgood.api.operation import (
    Accountable,
    KeyName,
    KeyPrefix,
    Limit,
    Moment,
    Natural,
    Positive,
    Question,
    Reason,
    Role,
    Signed,
    operation,
)

KEY_STEPS_MAX: Final = 128
FLAGS_MAX: Final = 2**64 - 1
Flags = Annotated[int, Meta(ge=0)]
Verb = Literal[
    "set",
    "cas",
    "delete",
    "delete-cas",
    "delete-tree",
    "check-index",
    "check-not-exists",
    "get",
    "get-or-empty",
    "get-tree",
]


class KeyEntry(Struct, frozen=True):
    """A key and its value.

    key: The key.
    value: The value, as arbitrary bytes.
    flags: A number that the client stored with the value.
    create_index: Index of the change that created the key.
    modify_index: Index of the key's latest change, for use with `cas`.

    >>> await store.kv.put("motd", b"hello")
    True
    >>> (await store.kv.get("motd")).value
    b'hello'
    """

    key: str
    value: bytes
    flags: int
    create_index: int
    modify_index: int


class Found(Struct, frozen=True):
    """Matching keys, sorted by name.

    index: Increases with every change to the requested keys, including deletions. Pass it in the next request to wait
        for a change.
    entries: The keys.

    >>> found = await store.kv.list("none/")
    >>> found.index > 0, found.entries
    (True, [])
    """

    index: int
    entries: list[KeyEntry]


class KeyStep(Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """One step of an atomic key transaction.

    verb: What to do: `set` and `cas` write; `delete`, `delete-cas` and `delete-tree` remove; `check-index` and
        `check-not-exists` are conditions; `get`, `get-or-empty` and `get-tree` read.
    key: The key, or a prefix for the `-tree` verbs.
    value: The value to write, at most 512 KiB.
    flags: An unsigned 64-bit integer to store with the value.
    index: For `cas`, `delete-cas` and `check-index`, the `modify_index` that the key must have, or 0 if the key must
        not exist.

    >>> first = lastgood.KeyStep("set", "route/shop/current", b"v2")
    >>> (await store.kv.txn([first, lastgood.KeyStep("delete", "route/shop/old")])).entries[0].key
    'route/shop/current'
    """

    verb: Verb
    key: KeyName
    value: bytes = b""
    flags: Flags = 0
    index: Natural = 0


class KeyChange(Struct, frozen=True):
    """A change of a key.

    key: The key.
    index: Index of the change.
    at: Time of the change (RFC 3339).
    value: The new value, or null if the key was deleted.
    flags: The number that was written with it.
    by: Name of the token used; null if there was none or it is no longer known.
    program: Name of the program that made the change, or null if no longer known.
    address: Address of that program, or null if no longer known.

    >>> await store.kv.put("motd", b"bye")
    True
    >>> (await store.kv.history("motd"))[0].value
    b'bye'
    """

    key: str
    index: int
    at: str
    value: bytes | None
    flags: int
    by: str | None = None
    program: str | None = None
    address: str | None = None


class KeyBack(Struct, frozen=True):
    """A key that a rollback would change.

    key: Name of the key.
    value: Current value, or null if the key does not exist.
    then: Value after the rollback.

    >>> known = (await store.kv.list("motd")).index
    >>> await store.kv.put("motd", b"oops")
    True
    >>> (await store.kv.rollback_dry_run("motd", known)).changes
    [KeyBack(key='motd', value=b'oops', then=None)]
    """

    key: str
    value: bytes | None
    then: bytes | None


class KeysRolledBack(Struct, frozen=True):
    """A finished rollback of keys.

    index: Index of this change.
    to_index: Index whose state was restored.
    keys: Number of keys changed.
    dry_run: True for a dry run: nothing has changed.
    changes: For a dry run, the keys that would change, up to 1,000 keys or 4 MiB.
    undo: Index to pass to undo this rollback. Absent if no key changed.
    names: The first 1,000 keys that were changed, created or deleted. Absent in a dry run, and if they are unknown.

    >>> before = await store.kv.list("motd")
    >>> await store.kv.put("motd", b"oops")
    True
    >>> (await store.kv.rollback("motd", before.index)).keys
    1
    """

    index: int
    to_index: int
    keys: int
    dry_run: bool | UnsetType = UNSET
    changes: list[KeyBack] | UnsetType = UNSET
    undo: int | UnsetType = UNSET
    names: list[str] | UnsetType = UNSET


@operation("GET", "/v1/keys", Role.READ, Found, "too_large", "rate_limited", reach="named")
class ListKeys(Question, kw_only=True):
    """Returns a key, or all keys with a prefix. With `index`, waits until one of them changes.

    key: The one key to return.
    prefix: Return all keys with this prefix.
    only: Set to `keys` to omit the values.
    after: Return up to 1 MiB of keys that sort after this one. An empty value starts at the first key.
    index: Wait for a change after this `index` from an earlier response.
    wait: Maximum time to wait, such as `500ms` or `10s`. The limit over HTTP is 50 s.
    """

    key: KeyName | None = None
    prefix: KeyPrefix | None = None
    only: Literal["keys"] | None = None
    after: str | None = None
    index: Positive | None = None
    wait: str = "5m"


@operation("POST", "/v1/keys", Role.WRITE, Found, "conflict", "update_in_progress", "too_large", reach="named")
class PostKeys(Signed, kw_only=True):
    """Applies a list of key operations atomically.

    While a release is running, other changes of its route are refused.

    steps: The steps, in order. A transaction with read steps does not accept an idempotency key, because its results
        cannot be replayed.
    """

    steps: Annotated[list[KeyStep], Meta(min_length=1, max_length=KEY_STEPS_MAX)]
    reason: Reason | None = None


@operation("GET", "/v1/keys/history", Role.READ, list[KeyChange], "too_large", reach="named")
class ListKeyChanges(Question, kw_only=True):
    """Lists the retained changes to keys with a prefix, newest first.

    prefix: Key prefix. Defaults to all keys.
    only: Set to `key` to match `prefix` exactly.
    """

    prefix: KeyPrefix = ""
    limit: Limit = 100
    only: Literal["key"] | UnsetType = UNSET


@operation(
    "POST",
    "/v1/keys/rollback",
    Role.WRITE,
    KeysRolledBack,
    "not_found",
    "update_in_progress",
    "outside_window",
    reach="named",
)
class PostKeysRollback(Accountable, kw_only=True):
    """Rolls back one key, or all keys with a prefix atomically.

    prefix: Key prefix; empty for all keys. Specify either this or `key`.
    key: The one key to roll back. The request fails if no key has had this name, but longer ones have changed.
    index: Restore the state immediately after this `index` from a response or change. Specify either this or `at`.
    at: An RFC 3339 timestamp, or a relative time such as `10m ago`.
    dry_run: Report what would change without changing anything.
    undo: Undo only the change at `index`, restoring the previous values of its keys.
    """

    prefix: KeyPrefix | UnsetType = UNSET
    key: Annotated[KeyName, Meta(min_length=1, max_length=512)] | UnsetType = UNSET
    index: Positive | None = None
    reason: Reason | None = None
    at: Moment | UnsetType = UNSET
    dry_run: bool = False
    undo: bool = False

    @property
    def is_exact(self) -> bool:
        return self.key is not UNSET

    @property
    def key_or_prefix(self) -> str:
        return self.key or self.prefix or ""

    def overlaps(self, prefix: str) -> bool:
        """Returns whether the request may select a key with this prefix."""
        return self.key_or_prefix.startswith(prefix) or (not self.is_exact and prefix.startswith(self.key_or_prefix))

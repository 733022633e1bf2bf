"""Keys and values: requests and answers. Consul's API for the same keys is served by `cluster/api/consul`."""

from __future__ import annotations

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
    value: Its value, any bytes.
    flags: A number that the client stored with the value.
    create_index: Index of the change that made the key.
    modify_index: Index of its newest change, which `cas` asks for.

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
    """Keys that were found, in their order.

    index: Rises with every change of the requested keys, including deletions. Send it back to wait for the next change.
    entries: The keys.

    >>> found = await store.kv.list("none/")
    >>> found.index > 0, found.entries
    (True, [])
    """

    index: int
    entries: list[KeyEntry]


class KeyStep(Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """One step of a list that happens as a whole or not at all.

    verb: What to do: `set` and `cas` write; `delete`, `delete-cas` and `delete-tree` remove; `check-index` and
        `check-not-exists` are conditions; `get`, `get-or-empty` and `get-tree` read.
    key: The key; for `-tree` a prefix.
    value: The value to write, at most 512 KiB.
    flags: A number to keep with it, below 2^64.
    index: The `modify_index` that the key must have, for `cas`, `delete-cas` and `check-index`; 0: it is not there.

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
    at: When it was made (RFC 3339).
    value: What the key became; null: it was removed.
    flags: The number that was written with it.
    by: Name of the token that it was made with, null if there was none or it is not known any more.
    program: Name of the program that made it, null if it is not known any more.
    address: Address of that program, null if it is not known any more.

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

    key: Its name.
    value: What it is now; null if it is not there.
    then: What it would be.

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
    to_index: Index whose state is back.
    keys: How many keys changed by it.
    dry_run: True for a dry run: nothing has changed.
    changes: For a dry run the first keys that would change: at most 1,000, with 4 MiB.
    undo: The index to undo it with. Absent if no key changed.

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


@operation("GET", "/v1/keys", Role.READ, Found, "too_large", "rate_limited", reach="named")
class ListKeys(Question, kw_only=True):
    """Returns one key, or all below a prefix; with `index`, waits until one of them has changed.

    key: The one key to return.
    prefix: Return all keys that begin with this.
    only: `keys`: without their values.
    after: Return only keys behind this one, and no more than 1 MiB of them; empty: from the first one on.
    index: Wait for a change after this `index` of an earlier answer.
    wait: How long to wait at most, as `500ms` or `10s`; over HTTP no longer than 50 s.
    """

    key: KeyName | None = None
    prefix: KeyPrefix | None = None
    only: Literal["keys"] | None = None
    after: str | None = None
    index: Positive | None = None
    wait: str = "5m"


@operation("POST", "/v1/keys", Role.WRITE, Found, "conflict", "update_in_progress", "too_large", reach="named")
class PostKeys(Signed, kw_only=True):
    """Changes keys by a list of steps that all happen, or none.

    While a release is running, other changes of its route are refused.

    steps: The steps, in order. Those that read can't be repeated, so they take no idempotency key.
    """

    steps: Annotated[list[KeyStep], Meta(min_length=1, max_length=KEY_STEPS_MAX)]
    reason: Reason | None = None


@operation("GET", "/v1/keys/history", Role.READ, list[KeyChange], "too_large", reach="named")
class ListKeyChanges(Question, kw_only=True):
    """Lists the newest changes of the keys below a prefix that are still kept, newest first.

    prefix: All keys that begin with this; without it, all keys.
    only: `key`: only the key that is `prefix` itself.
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
    """Brings all keys below a prefix back to what they were, in one step.

    prefix: All keys that begin with this; empty: all keys.
    index: The `index` of an answer or of a change; the state right after it comes back. Give either this or `at`.
    at: A time (RFC 3339), or how long ago: `10m ago`.
    dry_run: Only tell what would change.
    undo: Roll back only the keys that the change at `index` changed, to what they were before it.
    """

    prefix: KeyPrefix
    index: Positive | None = None
    reason: Reason | None = None
    at: Moment | UnsetType = UNSET
    dry_run: bool = False
    undo: bool = False

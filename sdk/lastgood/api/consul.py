"""Requests and responses of Consul's key-value API. docs/kv.md describes how they are served.

As in Consul, flags such as `recurse` are strings whose presence enables them, so `?recurse=false` also recurses. Errors
are plain text.
"""

from typing import Any, Final

import msgspec
from msgspec import Struct

from lastgood.api.keys import Flags
from lastgood.api.operation import READ, REST, IdempotencyKey, Natural, Request, Role, operation

_KEY_PATH: Final = f"/v1/kv/{REST}"


class ConsulKey(Struct, frozen=True, rename="pascal"):
    """A key in Consul's format.

    LockIndex: Always 0: there are no locks.
    Key: The key.
    Flags: The number that was written with it.
    Value: Its value in base64, null if it is empty.
    CreateIndex: Index of the change that created the key.
    ModifyIndex: Index of its newest change, for `cas`.
    """

    lock_index: int
    key: str
    flags: int
    value: bytes | None
    create_index: int
    modify_index: int


class ConsulResult(Struct, frozen=True):
    """The key that one operation of a transaction found or wrote.

    KV: The key; its value only where it was read.
    """

    kv: ConsulKey = msgspec.field(name="KV")


class ConsulResults(Struct, frozen=True, rename="pascal"):
    """The response to a transaction.

    Results: Keys read or written, or null if the transaction failed.
    Errors: Failed operations with their reasons, or null if all succeeded.
    """

    results: list[ConsulResult] | None
    errors: list[dict[str, Any]] | None


class ConsulRequest(Request, kw_only=True):
    """Parameters of every Consul request.

    dc: Ignored, because there is only one datacenter.
    token: Access token. Prefer the `X-Consul-Token` or `Authorization` header.
    pretty: Indent the response.
    stale: Read the responding node's local state. Ignored by writes and transactions.
    consistent: Include every previously acknowledged write. This is the default.
    """

    dc: str | None = None
    token: str | None = None
    pretty: str | None = None
    stale: str | None = None
    consistent: str | None = None


class ConsulChange(ConsulRequest, kw_only=True):
    """A request that may change keys. Consul itself has no idempotency keys."""

    idempotency_key: IdempotencyKey | None = None


@operation(
    "GET",
    _KEY_PATH,
    Role.READ,
    list[ConsulKey] | list[str],
    *READ,
    status=(200, 404),
    content="consul",
    reach="translated",
)
class GetKv(ConsulRequest, kw_only=True):
    """Returns a key, or all keys with a prefix, in Consul's format.

    key: The key or prefix, which may contain slashes.
    recurse: Treat `key` as a prefix and return all matching keys.
    raw: Return only the raw value.
    keys: Treat `key` as a prefix and return only the names of matching keys.
    separator: Truncate each name after the first separator that follows the prefix, as in a directory listing.
    seperator: Alias of `separator` for older clients.
    index: Wait for a change after this `X-Consul-Index`.
    wait: Maximum time to wait, such as `10s` or `5m`; 0 selects the default. Waits are capped at 50 s.
    """

    key: str
    recurse: str | None = None
    raw: str | None = None
    keys: str | None = None
    separator: str | None = None
    seperator: str | None = None
    index: Natural = 0
    wait: str | None = None


@operation(
    "PUT",
    _KEY_PATH,
    Role.WRITE,
    bool,
    *READ,
    "update_in_progress",
    "storage_full",
    content="consul",
    reach="translated",
)
class PutKv(ConsulChange, kw_only=True):
    """Writes a key and returns `true`, or `false` if the `cas` check fails.

    key: The key, which may contain slashes.
    data: The value, in any media type.
    flags: An unsigned 64-bit integer to store with the value.
    cas: The `ModifyIndex` that the key must have, or 0 if the key must not exist.
    acquire: Refused, because locks are not supported.
    release: Refused, because locks are not supported.
    """

    key: str
    data: bytes
    flags: Flags = 0
    cas: Natural | None = None
    acquire: str | None = None
    release: str | None = None


@operation("DELETE", _KEY_PATH, Role.WRITE, bool, *READ, "update_in_progress", content="consul", reach="translated")
class DeleteKv(ConsulChange, kw_only=True):
    """Deletes a key and returns `true`, or `false` if the `cas` check fails.

    key: The key, which may contain slashes.
    recurse: Treat `key` as a prefix and delete all matching keys.
    cas: The `ModifyIndex` that the key must have.
    """

    key: str
    recurse: str | None = None
    cas: Natural | None = None


@operation(
    "PUT",
    "/v1/txn",
    Role.READ,
    ConsulResults,
    *READ,
    "storage_full",
    status=(200, 409),
    content="consul",
    reach="translated",
)
class PutTxn(ConsulChange, kw_only=True):
    """Runs up to 128 key operations atomically. A transaction that changes keys requires the write role.

    data: A JSON array of `{"KV": {"Verb", "Key", "Value", "Flags", "Index"}}`.
    """

    data: bytes

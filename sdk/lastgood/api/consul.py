"""Requests and answers of Consul's key-value API. docs/kv.md describes how they are served.

Members without a type of their own count by presence: `?recurse=false` recurses too. Errors are plain text.
"""

from __future__ import annotations

from typing import Any, Final

import msgspec
from msgspec import Struct

from lastgood.api.keys import Flags
from lastgood.api.operation import READ, REST, IdempotencyKey, Natural, Request, Role, operation

KEY: Final = f"/v1/kv/{REST}"


class ConsulKey(Struct, frozen=True, rename="pascal"):
    """A key as Consul writes it.

    LockIndex: Always 0: there are no locks.
    Key: The key.
    Flags: The number that was written with it.
    Value: Its value in base64, null if it is empty.
    CreateIndex: Index of the change that made the key.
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
    """The answer to a transaction.

    Results: What was read or written, null if nothing happened.
    Errors: Which operations could not happen, and why; null if all did.
    """

    results: list[ConsulResult] | None
    errors: list[dict[str, Any]] | None


class ConsulRequest(Request, kw_only=True):
    """Parameters of every Consul request.

    dc: Ignored: there is one cluster.
    token: A token, for clients that send it here. Better are `X-Consul-Token` and `Authorization`.
    pretty: Indents the answer.
    stale: Answer what the asked node has. Ignored by changes and transactions.
    consistent: Show every change that was acknowledged before. This is the default.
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
    "GET", KEY, Role.READ, list[ConsulKey] | list[str], *READ, status=(200, 404), content="consul", reach="translated"
)
class GetKv(ConsulRequest, kw_only=True):
    """Returns a key, or all below it, in Consul's format.

    key: The key or prefix, slashes and all.
    recurse: Return all keys that begin with this.
    raw: Answer the bytes of the value alone.
    keys: Return only the names of the keys below this.
    separator: Cut the names after the next one of these, as folders of a path.
    seperator: The same, as old clients spell it.
    index: Wait for a change after this `X-Consul-Index`.
    wait: How long at most, as `10s` or `5m`; 0: the default. No wait is longer than 50 s.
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
    "PUT", KEY, Role.WRITE, bool, *READ, "update_in_progress", "storage_full", content="consul", reach="translated"
)
class PutKv(ConsulChange, kw_only=True):
    """Writes a key and answers `true`, or `false` if `cas` does not hold.

    key: The key, slashes and all.
    data: The value, whatever its media type.
    flags: A number to keep with it, below 2^64.
    cas: The `ModifyIndex` that the key must have; 0: it must not be there.
    acquire: Refused: there are no locks.
    release: Refused: there are no locks.
    """

    key: str
    data: bytes
    flags: Flags = 0
    cas: Natural | None = None
    acquire: str | None = None
    release: str | None = None


@operation("DELETE", KEY, Role.WRITE, bool, *READ, "update_in_progress", content="consul", reach="translated")
class DeleteKv(ConsulChange, kw_only=True):
    """Removes a key and answers `true`, or `false` if `cas` does not hold.

    key: The key, slashes and all.
    recurse: Remove all keys that begin with this.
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
    """Does up to 128 operations on keys, all or none. One that changes any needs the role write.

    data: A JSON array of `{"KV": {"Verb", "Key", "Value", "Flags", "Index"}}`.
    """

    data: bytes

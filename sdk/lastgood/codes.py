"""Error codes of lastgood, the same in HTTP problems, stream answers and SDK exceptions.

One table, so that the server, the SDK, the OpenAPI document and `docs/errors.md` can't disagree.
"""

from __future__ import annotations

from typing import Final, NamedTuple


class ErrorCode(NamedTuple):
    """One documented error: `status` is the HTTP status; `retryable` means that the same request may succeed later."""

    code: str
    status: int
    title: str
    retryable: bool = False
    outcome_known: bool = True


_ROWS: Final = (
    ErrorCode("bad_request", 400, "The request is not valid"),
    ErrorCode("unauthorized", 401, "A valid token is needed"),
    ErrorCode("forbidden", 403, "This is not allowed"),
    ErrorCode("not_found", 404, "There is no such thing"),
    ErrorCode("method_not_allowed", 405, "This resource does not know that method"),
    ErrorCode("conflict", 409, "A condition does not hold"),
    ErrorCode("stale_epoch", 409, "The space has a new epoch: read it again before you write"),
    ErrorCode("update_in_progress", 409, "An update of this space is open"),
    ErrorCode("idempotency_conflict", 409, "Another request was made under this key"),
    ErrorCode("pinned", 409, "The snapshot is pinned"),
    ErrorCode("skipped", 409, "The request hit a bug in lastgood and was skipped"),
    ErrorCode("gone", 410, "This is no longer kept"),
    ErrorCode("outside_window", 410, "The LVC is outside the undo window"),
    ErrorCode("precondition_failed", 412, "If-Match does not hold"),
    ErrorCode("too_large", 413, "The request is over a limit"),
    ErrorCode("unsupported_media_type", 415, "This media type is not understood"),
    ErrorCode("range_not_satisfiable", 416, "The range lies outside the bytes"),
    ErrorCode("wrong_cluster", 421, "This node belongs to another cluster"),
    ErrorCode("precondition_required", 428, "This space takes only writes with a condition"),
    ErrorCode("rate_limited", 429, "Too much at once", True),
    ErrorCode("internal", 500, "Internal error", False, False),
    ErrorCode("no_leader", 503, "No leader is known", True),
    ErrorCode("installing", 503, "This node is installing a checkpoint", True),
    ErrorCode("unknown_outcome", 504, "The outcome is not known", True, False),
    ErrorCode("storage_full", 507, "There is no room", True),
)

CODES: Final[dict[str, ErrorCode]] = {row.code: row for row in _ROWS}

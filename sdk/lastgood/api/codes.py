"""The error codes that HTTP problem documents, WebSocket responses and SDK exceptions share.

The server, the SDK, the OpenAPI document and `docs/errors.md` all use this table, so they cannot disagree.
"""

from typing import Final, NamedTuple


class ErrorCode(NamedTuple):
    """Describes one documented error.

    `status` is the HTTP status. `retryable` means that the same request may succeed later. `outcome_known` is False if
    a write may have been applied despite the error.
    """

    code: str
    status: int
    title: str
    retryable: bool = False
    outcome_known: bool = True


_ROWS: Final = (
    ErrorCode("bad_request", 400, "Bad request"),
    ErrorCode("unauthorized", 401, "Unauthorized"),
    ErrorCode("forbidden", 403, "Forbidden"),
    ErrorCode("not_found", 404, "Not found"),
    ErrorCode("method_not_allowed", 405, "Method not allowed"),
    ErrorCode("conflict", 409, "Conflict"),
    ErrorCode("stale_epoch", 409, "Stale epoch"),
    ErrorCode("update_in_progress", 409, "Update in progress"),
    ErrorCode("idempotency_conflict", 409, "Idempotency key already used"),
    ErrorCode("locked", 409, "Locked"),
    ErrorCode("pinned", 409, "Snapshot pinned"),
    ErrorCode("skipped", 409, "Request skipped because of a bug in lastgood"),
    ErrorCode("gone", 410, "No longer retained"),
    ErrorCode("outside_window", 410, "Outside the undo window"),
    ErrorCode("precondition_failed", 412, "Precondition failed"),
    ErrorCode("too_large", 413, "Request too large"),
    ErrorCode("memory_limit", 413, "Memory limit exceeded"),
    ErrorCode("unsupported_media_type", 415, "Unsupported media type"),
    ErrorCode("range_not_satisfiable", 416, "Range not satisfiable"),
    ErrorCode("wrong_cluster", 421, "Wrong cluster"),
    ErrorCode("precondition_required", 428, "Precondition required"),
    ErrorCode("rate_limited", 429, "Rate limited", retryable=True),
    ErrorCode("internal", 500, "Internal error", outcome_known=False),
    ErrorCode("no_leader", 503, "No leader", retryable=True),
    ErrorCode("installing", 503, "Snapshot transfer in progress", retryable=True),
    ErrorCode("indexing", 503, "Index is being built", retryable=True),
    ErrorCode("unknown_outcome", 504, "Unknown outcome", retryable=True, outcome_known=False),
    ErrorCode("storage_full", 507, "Storage full", retryable=True),
)

CODES: Final[dict[str, ErrorCode]] = {row.code: row for row in _ROWS}

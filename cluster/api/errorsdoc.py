"""Makes docs/errors.md from the table of codes: `python -m lastgood_server.cluster.api.errorsdoc > docs/errors.md`."""

from __future__ import annotations

import sys
from typing import Final

from lastgood.codes import CODES
from lastgood_server.cluster.api.openapi import ALWAYS

ADVICE: Final[dict[str, str]] = {
    "bad_request": "Correct the request; `detail` names the field and what was expected.",
    "unauthorized": "Send a valid token as `Authorization: Bearer`.",
    "forbidden": "Use an allowed `Host` and `Origin` (see `allowed_hosts`), or a token with that role and prefix.",
    "not_found": "Check the name; a snapshot may have expired or left its ring. A rollback of many deletes newer "
    "spaces: `lastgood space list --deleted` shows them.",
    "method_not_allowed": "Use one of the methods in `Allow`.",
    "conflict": "Read the present state and decide anew: a condition in `if` failed, or the thing exists otherwise.",
    "stale_epoch": "The space was rolled back since: read it again, then write with the new epoch. "
    "Or it has an owner (`POST …/owner`): then only the owner may write, and reading again does not help.",
    "update_in_progress": "Confirm or abort the open update first.",
    "idempotency_conflict": "Use a fresh key: this one stands for another request.",
    "pinned": "Unpin the snapshot by every holder in `pins` first.",
    "skipped": "Report the bug. The same request with a new key may halt the nodes again.",
    "gone": "Start again from the present: what was asked for is no longer kept, or the session has ended.",
    "outside_window": "Choose an LVC from `oldest_lvc` to `newest_lvc`, or a snapshot; of keys an index from "
    "`oldest_index` on.",
    "precondition_failed": "Load the state again, and never send the old one with a newer `ETag`. With the field "
    "`epoch` the space was rolled back: drop your state. Without it another client has saved: make your change again.",
    "too_large": "Send or ask for less at once; `detail` names the limit.",
    "unsupported_media_type": "Send `application/json`, uncompressed; a transaction may be `application/msgpack`.",
    "range_not_satisfiable": "Ask within the size, which `Content-Range` tells.",
    "wrong_cluster": "Correct the endpoints, or make a new client: this one has worked with another cluster. Clients "
    "follow by themselves only to a cluster that `lastgood recover` made of theirs.",
    "precondition_required": "Send the `ETag` of your last load or save as `If-Match`.",
    "rate_limited": "Wait as `Retry-After` says, then send again with fewer requests open.",
    "internal": "Look into the node's log; read the state before you repeat a change.",
    "no_leader": "Wait as `Retry-After` says, or ask another node.",
    "installing": "The node is getting a transfer (`lastgood transfers`). Wait as `Retry-After` says, or ask "
    "another node.",
    "unknown_outcome": "Repeat with the same `Idempotency-Key`: it is applied at most once.",
    "storage_full": "Free disk space: delete spaces or snapshots, unpin, or enlarge the disk.",
}

HEAD: Final = """# Errors

Made from `sdk/lastgood/codes.py` by `python -m lastgood_server.cluster.api.errorsdoc`; do not edit.

Every status from 400 on is `application/problem+json` (RFC 9457) with the fields `type` (`urn:lastgood:<code>`),
`title`, `status`, `detail`, `code` and `retryable`. The stream sends the same object. *Retry* means that the same
request may succeed later. *Outcome* is known when nothing happened; when it is open, the request may have been applied.
`/v1/kv/…` and `/v1/txn` say the `detail` alone, as plain text, and 403 in place of 401.

| code | status | meaning | retry | outcome | what to do |
| --- | --- | --- | --- | --- | --- |
"""


def render() -> str:
    rows = [
        f"| `{row.code}` | {row.status} | {row.title} | {'yes' if row.retryable else 'no'} "
        f"| {'nothing happened' if row.outcome_known else 'open'} | {ADVICE[row.code]} |\n"
        for row in CODES.values()
    ]
    always = ", ".join(f"`{code}`" for code in ALWAYS)
    tail = (
        f"\nAny operation may answer {always}, and any that needs a role `unauthorized`.\n"
        "What else each may answer, and the least role, stand in `/openapi.json` as `x-codes` and `x-role`.\n"
    )
    return HEAD + "".join(rows) + tail


if __name__ == "__main__":
    sys.stdout.write(render())

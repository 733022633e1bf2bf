"""Checks a rollback in place of nodes of 0.13.0, because the command is upgraded together with the first node."""

from collections.abc import Awaitable, Callable

from msgspec.structs import replace

from lastgood.api.answers import SpacesRolledBack
from lastgood.api.requests import PostRollbacks
from lastgood.conventions.rollback_caveats import outdated_label_refusal
from lastgood.conventions.rollback_checks import without_checks
from lastgood.errors import BadRequest, Conflict


async def send_to_any_release(
    send: Callable[[PostRollbacks], Awaitable[SpacesRolledBack]], request: PostRollbacks
) -> SpacesRolledBack:
    """If the nodes do not know the checks, makes them with a dry run. That also repeats any other refusal."""
    try:
        return await send(replace(request))  # sending stores a sequence number in it, which must not be reused
    except BadRequest:
        if request.all is False or False not in (request.shared_snapshot, request.split_trades):
            raise
    unchecked_request = without_checks(request)
    preview = await send(replace(unchecked_request, dry_run=True, idempotency_key=None))
    if request.shared_snapshot is False and preview.relabelled:
        detail = outdated_label_refusal(preview.to or "", preview.taken or "", preview.relabelled)
        raise Conflict(detail, extra={"overrides": ["shared_snapshot"]})
    if request.split_trades is False and preview.one_sided:
        trade = preview.one_sided[0]
        raise Conflict(
            f"the rollback would split trades, such as that of {trade.space} with {trade.other or 'another space'}, "
            "and the node's release cannot skip their spaces. Upgrade the nodes, pass the other spaces as --names "
            "(names), or add --split-trades (split_trades)",
            extra={"overrides": ["split_trades"]},
        )
    return preview if request.dry_run else await send(unchecked_request)

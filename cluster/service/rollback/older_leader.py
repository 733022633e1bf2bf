"""Checks a rollback in place of a leader of 0.13.0, which knows neither the checks nor their overrides."""

from functools import partial

from msgspec.structs import replace

from lastgood.api.answers import SpacesRolledBack
from lastgood.api.requests import PostRollbacks
from lastgood_server.cluster.answer import Answer, Dispatch, ProblemError
from lastgood_server.cluster.threads import await_callback
from lastgood_server.node.log.levels import CHECKED_ROLLBACKS, RELEASE, Build


def lacks_checks(leader: Build) -> bool:
    """`level_max` lowers the level that a node reports, but does not disable its checks."""
    return leader.level < CHECKED_ROLLBACKS and leader.release != RELEASE


async def check_with_dry_run(dispatch: Dispatch, args: PostRollbacks) -> None:
    """Raises ProblemError unless the leader may run the request without its checks."""
    if False not in (args.all, args.shared_snapshot, args.split_trades) and not isinstance(args.only, list):
        return
    dry_run = replace(args, dry_run=True, steps=[])
    response: Answer = await await_callback(partial(dispatch, args.operation.id, dry_run))
    if not isinstance(response.body, SpacesRolledBack):
        raise ProblemError.from_response(response)
    if response.body.skipped_trades:
        detail = (
            "the rollback would split trades, and the leader's release cannot skip their spaces. Upgrade the leader, "
            "pass the other spaces of a dry run as --names (names), or add --split-trades (split_trades)"
        )
        raise ProblemError("conflict", detail, overrides=["split_trades"])

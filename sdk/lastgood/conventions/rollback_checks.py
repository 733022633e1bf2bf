"""Asks a node to check what a rollback selects.

Clients of 0.13.0 check an empty prefix and an outdated label themselves, and can override neither a refusal nor the
skipping of a trade. On the stream, a node therefore makes each check only if its override is an explicit False. A node
of 0.13.0 refuses the unknown field, so a request that needs a check never runs without it.
"""

from msgspec import UNSET
from msgspec.structs import replace

from lastgood.api.moments import AtTime, BeforeUpdate, parse_moment
from lastgood.api.requests import PostRollbacks
from lastgood.conventions.moments import is_undo_label


def with_checks(request: PostRollbacks) -> PostRollbacks:
    """Asks for each check that concerns the request, unless the user has overridden it."""
    has_names = request.names is not UNSET
    moment = request.to or request.at or None
    may_use_shared_snapshot = _may_be_reusable_label(moment) and (request.prefix is not None or not has_names)
    keeps_trades_whole = selects_states_by_filter(request) and not request.split_trades and not is_undo_label(moment)
    return replace(
        request,
        all=False if request.prefix == "" and not has_names and not request.all else UNSET,
        shared_snapshot=False if may_use_shared_snapshot and not request.shared_snapshot else UNSET,
        split_trades=False if keeps_trades_whole else UNSET,
    )


def _may_be_reusable_label(text: str | None) -> bool:
    match parse_moment(text):
        case AtTime(unless=None) | BeforeUpdate():
            return False
        case _:
            return text is not None and not is_undo_label(text)


def without_checks(request: PostRollbacks) -> PostRollbacks:
    """Returns the request as a client of 0.13.0 sends it, once it has made the checks."""
    return replace(request, all=UNSET, shared_snapshot=UNSET, split_trades=UNSET)


def selects_states_by_filter(request: PostRollbacks) -> bool:
    """Returns whether entire states are rolled back in spaces that the user has not chosen by name or prefix alone."""
    has_filter = request.where is not UNSET or request.changed_by is not UNSET
    return has_filter and request.only is UNSET and request.names is UNSET

"""The name and the policy of hidden spaces, which receive uploads and retain the pages of long reads."""

from typing import Final

from lastgood.api.requests import Policy

HIDDEN_PREFIX: Final = ".receive-"  # begins the name of every hidden space
_UNREACHABLE_THRESHOLD: Final = 2**62


def hidden_policy(keep_s: float) -> Policy:
    """Returns a policy that takes no automatic snapshots and keeps requested ones for `keep_s`."""
    return Policy(
        dirty_ratio=1.0,
        dirty_pages_min=_UNREACHABLE_THRESHOLD,
        lvc_delta=_UNREACHABLE_THRESHOLD,
        ring=2,  # the number of snapshots to retain
        ttl_s=keep_s,
        undo_bytes=0,
    )

"""The reasons for which a selective rollback skips a space, or a part of it, because it might restore a wrong value."""

from typing import Final

from lastgood.api.answers import SpacesRolledBack

REASON_MOVED_ITEM: Final = (
    "no id, and the item at that position may have been another one; use `lastgood repair`, or if `lastgood log` shows "
    "that it was not, roll back only this space, and put its index in place of * in both --where and --only"
)
REASON_OTHER_MIGRATIONS: Final = (
    "migrations_applied has changed since, so the old values may not fit; convert them with `lastgood repair`, or "
    "restore them as they are with --across-migrations (across_migrations)"
)
REASON_THINNED_OUT: Final = (
    "a later good value may have been thinned out of the history; --or-before (or_before) restores the last one that "
    "is retained"
)
REASON_GOOD_AFTER_AUTHOR: Final = (
    "it was good again after that author's changes; to restore that later state, omit --by, and to restore the one "
    "before the changes, set --until before the time that `lastgood log` shows for"
)
_REASONS: Final = (REASON_MOVED_ITEM, REASON_OTHER_MIGRATIONS, REASON_THINNED_OUT, REASON_GOOD_AFTER_AUTHOR)


def has_withheld_values(result: SpacesRolledBack) -> bool:
    return any(reason in entry for entry in result.without or () for reason in _REASONS)

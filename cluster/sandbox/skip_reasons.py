"""The reasons for which a selective rollback skips a space, or a part of it.

Clients of release 0.13.0 search for the texts of the codes in `WITHHELD_CODES` and of `outside_period`, so do not
reword those.
"""

from typing import Final, Self

import msgspec
from msgspec.structs import replace

from lastgood.conventions.rollback_caveats import SkipCode


class SkipReason(msgspec.Struct, frozen=True, array_like=True):
    """A text for people, and codes for programs. `+` joins the reasons of different parts of a space."""

    text: str = ""
    codes: tuple[SkipCode, ...] = ()
    moment: str = ""  # with `unknown_undo`: the state that the rollback replaced

    @classmethod
    def of(cls, code: SkipCode, text: str) -> Self:
        return cls(text, (code,))

    def __bool__(self) -> bool:
        return bool(self.codes)

    def __add__(self, other: Self) -> Self:
        codes = tuple(dict.fromkeys(self.codes + other.codes))
        return replace(self, text="; ".join(filter(None, dict.fromkeys((self.text, other.text)))), codes=codes)

    def format(self, *values: object) -> Self:
        return replace(self, text=self.text.format(*values))

    def for_members(self, members: str) -> Self:
        return replace(self, text=f"{members} ({self.text})")


NO_REASON: Final = SkipReason()
DELETED: Final = SkipReason.of("deleted", "it is deleted")
NONEXISTENT: Final = SkipReason.of("deleted", "there is no such space")
UNCHANGED: Final = SkipReason.of("unchanged", "it was the same then")
PART_MISSING: Final = SkipReason.of("no_good_value", "that part did not exist at that moment")
NO_GOOD_VALUE: Final = SkipReason.of("no_good_value", "no good value")
OUTSIDE_PERIOD: Final = SkipReason.of("outside_period", "did not go from good to bad within the period")
UNKNOWN_AUTHOR: Final = SkipReason.of("unknown_author", "it is no longer known who has changed it")
THINNED_PERIOD: Final = SkipReason.of("not_retained", "no good value in the thinned history of the period")
EXPIRED: Final = SkipReason.of("not_retained", "its states before lvc:{} are no longer kept")
ROLLBACKS_UNKNOWN: Final = SkipReason.of(
    "not_retained", "it is no longer known which of its states before lvc:{} were rolled back"
)
TOO_LARGE: Final = SkipReason.of("not_restorable", "it has {} bytes; the limit is {}")
DELETED_MEMBER: Final = SkipReason.of("deleted_member", "deleted since; * does not restore members")
AMBIGUOUS_ITEM: Final = SkipReason.of("ambiguous_item", "no unique id")
REVERSES_ROLLBACK: Final = SkipReason.of(
    "not_restorable", "its last good state holds a value that a rollback with only (--only) replaced: name a part again"
)
UNDO_UNKNOWN: Final = SkipReason.of(
    "unknown_undo", "the history no longer shows which values the rollback changed after {}"
)
MOVED_ITEM: Final = SkipReason.of(
    "moved_item",
    "no id, and the item at that position may have been another one; use `lastgood repair`, or if `lastgood log` shows "
    "that it was not, roll back only this space, and put its index in place of * in both --where and --only",
)
SET_MEMBER: Final = SkipReason.of(
    "set_member", "* cannot remove a member from a set or list; restore all its members with --only {} (only)"
)
OTHER_MIGRATIONS: Final = SkipReason.of(
    "other_migrations",
    "migrations_applied has changed since, so the old values may not fit; convert them with `lastgood repair`, or "
    "restore them as they are with --across-migrations (across_migrations)",
)
THINNED_OUT: Final = SkipReason.of(
    "thinned_out",
    "a later good value may have been thinned out of the history; --or-before (or_before) restores the last one that "
    "is retained",
)
SPLIT_TRADE: Final = SkipReason.of(
    "split_trade",
    "the other side of a trade would remain; use `lastgood repair`, roll back both sides to a time before the trade, "
    "or accept the split with --split-trades (split_trades)",
)
GOOD_AFTER_AUTHOR: Final = SkipReason.of(
    "good_after_author",
    "it was good again after that author's changes; to restore that later state, omit --by, and to restore the one "
    "before the changes, set --until before the time that `lastgood log` shows for lvc:{}",
)

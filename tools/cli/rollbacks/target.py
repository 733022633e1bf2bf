"""Determines from the arguments of `lastgood rollback` which spaces return to which moment."""

from dataclasses import dataclass
from typing import NamedTuple

import click

from lastgood.api.moments import AtLabel, parse_moment
from lastgood.api.names import is_space_name
from lastgood.conventions.moments import is_undo_label, undoes_groups
from lastgood_server.tools.cli.argument_types import SPACE_AT, checked_prefix, is_moment, means_space, with_moment
from lastgood_server.tools.cli.output import shell_quote


class OneSpace(NamedTuple):
    name: str
    moment: str | None


class Bulk(NamedTuple):
    """All spaces under the prefix or, without one, those of a label or an update."""

    prefix: str | None
    moment: str | None


class Selective(NamedTuple):
    """Only certain spaces or fields, or any rollback in groups."""

    prefix: str | None
    names: list[str] | None
    moment: str | None


@dataclass(frozen=True, kw_only=True)
class TargetArguments:
    """The options that select spaces and moments. The methods raise UsageError for a contradiction."""

    to: str | None
    prefix: str | None
    allows_all: bool
    names: list[str] | None
    lvc: int | None
    if_lvc: int | None
    update: str | None
    keep_new: bool
    where: str | None
    since: str | None
    until: str | None
    has_filter: bool  # --where, --only, --by, a period or --group-size

    def parse(self, first_word: str | None, second_word: str | None) -> OneSpace | Bulk | Selective:
        """Interprets the options together with `[SPACE] [MOMENT]`."""
        self._check_period()
        needs_check = self.names is None and not is_undo_label(self.to or first_word)
        prefix = checked_prefix(self.prefix, self.allows_all) if needs_check else self.prefix
        selects_many = prefix is not None or self.names is not None
        words = self._positional_words(first_word, second_word, selects_many=selects_many)
        space = words.pop(0) if not selects_many and self._starts_with_space(words) else None
        if self.has_filter or self.names is not None or (space is None and words and undoes_groups(words[0])):
            return Selective(prefix, self.names if space is None else [space], self._selective_moment(words))
        if space is None:
            return Bulk(prefix, self._bulk_moment(words, has_prefix=prefix is not None))
        return OneSpace(space, words[0] if words else None)

    def _check_period(self) -> None:
        if self.until is not None and self.since is None:
            raise click.UsageError("--until needs --since, the start of the period")
        if self.since is not None and self.where is None:
            raise click.UsageError("a rollback with a period needs a condition with --where")

    def _positional_words(self, first: str | None, second: str | None, *, selects_many: bool) -> list[str]:
        """Returns the positional arguments that are equivalent to the given ones, `SPACE@MOMENT` and --to.

        A positional label on its own selects every space that has it. --to never does, so that a forgotten or empty
        space name cannot roll back the whole cluster.
        """
        if first is not None and "@" in first and not is_moment(first):
            first, second = with_moment(SPACE_AT.convert(first, None, None), second)
        if self.to is None:
            return [word for word in (first, second) if word is not None]
        if first is None:
            if not selects_many:
                command = f"lastgood rollback SPACE --to {shell_quote(self.to)}"
                raise click.UsageError(f"--to requires a space, --prefix or --names, as in `{command}`")
            return [self.to]
        if second is not None or not is_space_name(first):
            raise click.UsageError(f"specify only one moment, not both {second or first!r} and {self.to!r}")
        if selects_many:
            raise click.UsageError(f"specify either a space ({first}), or --prefix, --all or --names")
        return [first, self.to]

    def _starts_with_space(self, words: list[str]) -> bool:
        """A name such as 14:05 means a space only if another argument specifies the moment."""
        has_other_moment = len(words) > 1 or self.lvc is not None or self.update is not None
        return bool(words) and (is_space_name if has_other_moment else means_space)(words[0])

    @property
    def _has_version(self) -> bool:
        return self.lvc is not None or self.if_lvc is not None

    def _selective_moment(self, moments: list[str]) -> str | None:
        if self._has_version or self.keep_new or len(moments) > 1:
            raise click.UsageError(
                "--where, --only, --by, --names and --group-size accept one moment and cannot be combined with --lvc "
                "or --keep-new"
            )
        targets = moments if self.update is None else [*moments, self.update]
        if len(targets) > 1 or (not targets and self.where is None):
            raise click.UsageError("specify a moment to roll back to, or a condition with --where")
        if targets and self.since is not None:
            raise click.UsageError(f"specify either a moment ({targets[0]}) or a period (--since and --until)")
        return moments[0] if moments else None

    def _bulk_moment(self, moments: list[str], *, has_prefix: bool) -> str | None:
        if self._has_version or len(moments) + (self.update is not None) != 1:
            raise click.UsageError("to roll back multiple spaces, specify a @LABEL, a time or --update LABEL|ID")
        if moments and not has_prefix and not isinstance(parse_moment(moments[0]), AtLabel):
            raise click.UsageError(
                f"specify the space to roll back to {moments[0]!r}, or use --prefix for multiple spaces"
            )
        return moments[0] if moments else None

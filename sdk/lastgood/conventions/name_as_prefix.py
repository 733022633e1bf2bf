"""Warns if a rollback has read the name of a space as a prefix of other names."""

import logging
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from lastgood.api.answers import SpacesRolledBack
from lastgood.api.requests import ListSpaces
from lastgood.conventions.moments import RequestSender
from lastgood.conventions.rollback_caveats import with_caveats
from lastgood.errors import LastgoodError

_log: Final = logging.getLogger("lastgood.rollback")


def other_selected_name(prefix: str, names: Sequence[str]) -> str | UnsetType:
    """Returns another of the names if the prefix is itself one of them."""
    return next((name for name in names if name != prefix), UNSET) if prefix in names else UNSET


async def warn_if_name_was_prefix(cluster: RequestSender, prefix: str, result: SpacesRolledBack) -> SpacesRolledBack:
    """Logs the warning, and adds it to a result that lacks it.

    A node of a fleet does not see the names in other clusters.
    """
    if not prefix[-1:].isalnum() or not (result.changed or result.made):
        return result  # `room-` is evidently meant as a prefix
    if result.also_selected is UNSET:
        names: list[str] = []
        with suppress(LastgoodError):  # the rollback has succeeded, so its result must be returned
            names = [space.name for space in await cluster.ask(ListSpaces(prefix=prefix, limit=2))]
        other_name = other_selected_name(prefix, [*(result.deleted or ()), *names])
        if other_name is UNSET:
            return result
        result = with_caveats(replace(result, prefix=prefix, also_selected=other_name))
    undo = "" if result.undo is None else f" To undo it, call rollback(to={result.undo!r})."
    _log.warning(
        "rollback(prefix=%r) selects every space with that prefix, such as %s. For one space, pass names=[%r].%s",
        prefix, result.also_selected, prefix, undo,
    )  # fmt: skip
    return result

"""Warns if `Store.rollback` has read the name of a space as a prefix of other names.

Most methods of `Store` take a name first, so `store.rollback("room-1", …)` looks as if it selected one space. It cannot
be refused, because released programs may rely on the prefix.
"""

from __future__ import annotations

import logging
from contextlib import suppress
from typing import Final

from lastgood.answers import SpacesRolledBack
from lastgood.errors import LastgoodError
from lastgood.protocols import RequestSender
from lastgood.requests import ListSpaces

_log: Final = logging.getLogger("lastgood.rollback")


async def warn_if_name_was_prefix(cluster: RequestSender, prefix: str, result: SpacesRolledBack) -> None:
    if not prefix[-1:].isalnum() or not (result.changed or result.made):
        return  # `room-` is evidently meant as a prefix
    names: list[str] = []
    with suppress(LastgoodError):  # the rollback has succeeded, so its result must be returned
        names = [space.name for space in await cluster.ask(ListSpaces(prefix=prefix, limit=2))]
    other_names = [name for name in (*(result.deleted or ()), *names) if name != prefix]
    if prefix not in names or not other_names:
        return
    undo = "" if result.undo is None else f" To undo it, call rollback(to={result.undo!r})."
    _log.warning(
        "rollback(%r) selects every space whose name starts with %r, such as %s. For one space, pass names=[%r].%s",
        prefix, prefix, other_names[0], prefix, undo,
    )  # fmt: skip

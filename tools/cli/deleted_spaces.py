"""Explains how to get back the spaces that have been deleted or have expired."""

import lastgood
from lastgood.api.answers import Deadlines
from lastgood.client.incomplete import even_if_incomplete
from lastgood.conventions.deadline_advice import deadline_advice, deadline_warnings
from lastgood_server.tools.cli.output import Output, format_moment, print_to_stderr, warn


async def find_deadlines(store: lastgood.Store, prefix: str, since: str) -> list[Deadlines]:
    """Counts the deadlines, and the expiries since that time. The counts are only advice, so an error omits them."""
    try:
        # The counts ignore the end of the period, and an empty period has no changes to read.
        changes = await even_if_incomplete(store.changed(prefix, since=since, until=since, limit=1))
    except lastgood.LastgoodError as error:
        warn(f"cannot check for expired spaces: {error}")
        return []
    return changes.deadlines or []


def print_deadline_advice(out: Output, deadlines: list[Deadlines]) -> None:
    """On a terminal, the commands are wrapped so that they can be pasted. In a pipe, the advice goes to stderr."""
    if out.terminal:
        for remark, command in deadline_advice(deadlines):
            if command:
                out.suggest(f"{remark}:", command)
            else:
                out.paragraph(f"{remark}.")
    else:
        for warning in deadline_warnings(deadlines):
            print_to_stderr(warning)


async def open_for_history(store: lastgood.Store, name: str, action: str | None = None) -> lastgood.Space:
    """Opens a space. If it was deleted, the error explains how to restore it."""
    try:
        return await store.space(name)
    except lastgood.NotFound:
        async for deleted_space in store.deleted_spaces(name):
            if deleted_space.name == name:
                alternative = f"reading it, or copy a state with `lastgood space create COPY --from {name}@TIME`"
                remedy = f"run `lastgood space restore {name}` before {action or alternative}"
                verb = "expired" if deleted_space.expired else "was deleted"
                raise lastgood.NotFound(
                    f"space {name!r} {verb} at {format_moment(deleted_space.deleted)}: {remedy}"
                ) from None
        raise

"""Explains that a space whose history a command needs has been deleted."""

import lastgood
from lastgood_server.tools.cli.output import format_moment


async def open_for_history(store: lastgood.Store, name: str, action: str | None = None) -> lastgood.Space:
    """Opens a space. If it was deleted, the error explains how to restore it."""
    try:
        return await store.space(name)
    except lastgood.NotFound:
        async for deleted_space in store.deleted_spaces(name):
            if deleted_space.name == name:
                alternative = f"reading it, or copy a state with `lastgood space create COPY --from {name}@TIME`"
                remedy = f"run `lastgood space restore {name}` before {action or alternative}"
                raise lastgood.NotFound(
                    f"space {name!r} was deleted at {format_moment(deleted_space.deleted)}: {remedy}"
                ) from None
        raise

"""`lastgood changed`: lists the spaces that were changed in some time, how often, and what differs."""

from __future__ import annotations

import click

from lastgood.api.states import ChangedBy, ChangedSpace
from lastgood_server.tools.cli.client import Client, client_options
from lastgood_server.tools.cli.refs import TIME
from lastgood_server.tools.cli.state import change_text


@click.command(epilog="\b\nExample:\n  lastgood changed --prefix arena- --since 10:15 --until 10:17")
@click.option("--prefix", default="", help="Only spaces with this prefix.")
@click.option("--since", type=TIME, required=True, help="Beginning of the time: 10:15, '5m ago'.")
@click.option("--until", type=TIME, default=None, help="End of the time.  [default: now]")
@click.option("--limit", type=click.IntRange(1, 1000), default=20, help="Show so many spaces.  [default: 20]")
@client_options
def changed(client: Client, prefix: str, since: str, until: str | None, limit: int) -> None:
    """Show which spaces were changed or deleted within some time, how often, and some fields that differ."""
    found = client.run(lambda store: store.changed(prefix, since=since, until=until, limit=limit))

    def human() -> None:
        out = client.out
        deleted = f", {found.deleted:,} of them deleted" if found.deleted else ""
        out.say(f"{found.count:,} changes in {found.changed:,} of {found.seen:,} spaces{deleted}")
        if any(one.program or one.by for one in found.authors):
            out.say("")
            authors = [(_who(one), one.count, one.example.space, _differences(one.example)) for one in found.authors]
            out.table(["author", "changes", "for example", "differs"], authors)
        if found.spaces:
            out.say("")
            rows = [(_name(one), one.count, _differences(one)) for one in found.spaces[:limit]]
            out.table(["space", "changes", "differs"], rows)
        if found.changed > limit:
            out.say(f"… ({limit} of {found.changed:,}; --limit shows more)")

    client.out.document(found, human)


def _who(author: ChangedBy) -> str:
    return " ".join(filter(None, [author.program, author.by and f"({author.by})"])) or "(not known)"


def _name(one: ChangedSpace) -> str:
    return one.space + (" (deleted)" if one.deleted else " (restored)" if one.restored else "")


def _differences(one: ChangedSpace) -> str:
    return ", ".join(map(change_text, one.changes)) + (" …" if one.more else "")

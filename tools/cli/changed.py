"""`lastgood changed`: lists the spaces that were changed in some time, how often, and what differs."""

from __future__ import annotations

from datetime import datetime, timedelta

import click

from lastgood.api.states import ChangedBy, ChangedSpace, Changes
from lastgood_server.tools.cli.changed_fields import show_fields
from lastgood_server.tools.cli.client import REFUSED, Client, client_options
from lastgood_server.tools.cli.output import Output, moment, warn
from lastgood_server.tools.cli.refs import TIME, Integer
from lastgood_server.tools.cli.state import change_text, tell_other_authors


@click.command(
    epilog="\b\nExample:\n  lastgood changed --prefix arena- --since 10:15 --until 10:17\n"
    "  lastgood changed --prefix arena- --since '2h ago' --by 'game-server 2.3.1' --fields"
)
@click.option("--prefix", default="", help="Only spaces with this prefix.")
@click.option("--since", type=TIME, required=True, help="Start of the period, such as 10:15 or '5m ago'.")
@click.option("--until", type=TIME, default=None, help="End of the period.  [default: now]")
@click.option(
    "--by", metavar="PROGRAM|TOKEN", default=None, help="Only changes and deletions by this program or token."
)
@click.option("--limit", type=Integer(1, 1000), default=20, help="Maximum number of rows to show.  [default: 20]")
@click.option(
    "--fields", is_flag=True, help="Show the fields that changed unusually, compared with the previous version."
)
@client_options
def changed(
    client: Client, prefix: str, since: str, until: str | None, by: str | None, limit: int, fields: bool
) -> None:
    """Show the spaces changed or deleted during a period, with authors, times and sample differences.

    If the history of a space has a gap in this period, the space is reported and the exit status is 1.
    """
    if fields:
        report = client.run(lambda store: store.changed_fields(prefix, since=since, until=until, by=by))
        show_fields(client, report, prefix, limit)
        return
    found = client.run(lambda store: store.changed(prefix, since=since, until=until, limit=limit, by=by))

    def human() -> None:
        out = client.out
        whose = f" by {by!r}" if by else ""
        deleted = f", {found.deleted:,} of them deleted" if found.deleted else ""
        changes = f"{found.count:,} change{'' if found.count == 1 else 's'}"
        if by and found.deleted and not found.count:
            changes = "no changes other than deletions"
        out.say(f"{changes}{whose} in {found.changed:,} of {found.seen:,} spaces{deleted}")
        if not found.changed:
            tell_other_authors(out, found.other_authors or [])
        if any(one.program or one.by or by for one in found.authors):
            out.say("")
            columns = ["author", "changes", "first", "last"]
            if not out.terminal:
                columns += ["for example", "differs"]
            out.table(columns, [_row(author)[: len(columns)] for author in found.authors])
        if found.spaces:
            out.say("")
            rows = [(_name(one), one.count, _differences(one)) for one in found.spaces[:limit]]
            out.table(["space", "changes", "differs"], rows)
        if found.changed > limit:
            out.say(f"… ({limit} of {found.changed:,}; --limit shows more)")
        if out.terminal and found.count:
            out.say("To find out which fields were damaged, add --fields.")
        if by:
            _tell_moments(out, found)

    client.out.document(found, human)
    if found.incomplete:
        for space, reason in [*found.incomplete.items()][:limit]:
            warn(f"the result for {space} is incomplete: {reason}")
        if len(found.incomplete) > limit:
            warn(f"the result is also incomplete for at least {len(found.incomplete) - limit:,} more; see --limit")
        raise SystemExit(REFUSED)


def _row(one: ChangedBy) -> tuple[str | int | None, ...]:
    return _who(one), one.count, moment(one.first), moment(one.last), _name(one.example), _differences(one.example)


def _tell_moments(out: Output, found: Changes) -> None:
    """Prints moments around the changes. A moment includes the changes of its millisecond, so the first is earlier."""
    authors = [one for one in found.authors if one.program or one.by]
    times = [datetime.fromisoformat(at) for one in authors for at in (one.first, one.last) if at]
    if times and len(times) == 2 * len(authors):
        bounds = min(times) - timedelta(milliseconds=1), max(times)
        since, until = (at.astimezone().isoformat(" ", "milliseconds") for at in bounds)
        out.say("")
        out.say(f"before and after these changes: --since '{since}' --until '{until}'")


def _who(author: ChangedBy) -> str:
    return " ".join(filter(None, [author.program, author.by and f"({author.by})"])) or "(not known)"


def _name(one: ChangedSpace) -> str:
    return one.space + (" (deleted)" if one.deleted else " (restored)" if one.restored else "")


def _differences(one: ChangedSpace) -> str:
    return ", ".join(map(change_text, one.changes)) + (" …" if one.more else "")

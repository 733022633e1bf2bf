"""`lastgood watch`: prints events, or runs a command for each new state of a space."""

import os
import sys
from typing import NoReturn

import click

import lastgood
from lastgood_server.tools.cli.argument_types import INTERVAL_TYPE, NON_NEGATIVE, PROGRAM, SPACE, Integer
from lastgood_server.tools.cli.client import Client, client_options, limit_items
from lastgood_server.tools.cli.output import (
    format_moment,
    json_text,
    shell_quote,
)
from lastgood_server.tools.cli.states.watch_exec import WatchOptions


@click.command(
    epilog="\b\nExample:\n  lastgood watch --space room-17 --types rollback.confirmed,snapshot.created --json\n"
    "  lastgood watch --exec './load --now' room-17"
)
@click.argument("space", type=SPACE, required=False)
@click.option("--space", "space_option", type=SPACE, default=None, help="Only events of this space.")
@click.option("--types", default=None, metavar="TYPE,…", help="Only events of these types.")
@click.option(
    "--after", type=NON_NEGATIVE, default=None, help="Start after this event; 0 starts at the oldest retained event."
)
@click.option("--count", type=Integer(1), default=None, help="Exit after this many events.")
@click.option("--exec", "argv", type=PROGRAM, metavar="CMD", help="Run CMD FILE with each new state of SPACE.")
@click.option(
    "--every", "every_s", type=INTERVAL_TYPE, default=None, help="Polling interval for --exec.  [default: 2s]"
)
@click.option("--unconfirmed", is_flag=True, help="With --exec: include the writes of open updates.")
@client_options
def watch(
    client: Client,
    space: str | None,
    space_option: str | None,
    types: str | None,
    after: int | None,
    count: int | None,
    argv: list[str] | None,
    every_s: int | None,
    unconfirmed: bool,
) -> None:
    """Stream events until Ctrl-C, or run a command for each new state of a space.

    Events include snapshots, rollbacks and deletions, but not saves. `lastgood log SPACE --follow` shows those.

    --exec runs CMD without a shell once the state is fully downloaded. FILE contains a saved state as JSON, or
    otherwise the raw bytes. Writes made during an update are delivered once it is confirmed. With --unconfirmed, they
    are delivered immediately, followed by the old state if the update is rolled back. If CMD fails, it is retried
    later.
    """
    if space is not None and space_option is not None:
        raise click.UsageError("SPACE and --space are mutually exclusive")
    space = space or space_option
    if argv is not None:
        if space is None or types is not None or after is not None or count is not None:
            raise click.UsageError("--exec requires a SPACE and cannot be combined with --types, --after or --count")
        _exec_watcher(client, space, argv, every_s or 2, unconfirmed)
    if every_s is not None or unconfirmed:
        raise click.UsageError("--every and --unconfirmed require --exec")
    event_types = [name.strip() for name in types.split(",") if name.strip()] if types else None

    async def print_events(store: lastgood.Store) -> None:
        await store.fleet()  # Once the store has discovered its fleet, it returns the events of all clusters.
        async for event in limit_items(store.events(space=space, types=event_types, after=after), count):
            common_fields = {
                "seq": event.seq,
                "index": event.index,
                "type": event.type,
                "space": event.space,
                "at": event.at,
            }
            client.out.line(common_fields | event.facts, _event_text(event))

    follow_command = f"lastgood log {'SPACE' if space is None else shell_quote(space)} --follow"
    try:
        client.run(print_events, status_message=f"waiting for events (`{follow_command}` shows saves)")
    except KeyboardInterrupt:
        return


def _exec_watcher(client: Client, space: str, argv: list[str], every_s: int, unconfirmed: bool) -> NoReturn:
    """Replaces this process with the watcher, which does not need the modules that the CLI has loaded."""
    options = WatchOptions(
        space,
        argv,
        client.endpoints,
        client.token_file,
        client.cacert,
        client.timeout_s,
        every_s,
        client.out.as_json,
        unconfirmed,
    )
    watcher_argv = [sys.executable, "-P", "-m", WatchOptions.__module__, json_text(options._asdict())]
    os.execv(sys.executable, watcher_argv)


def _event_text(event: lastgood.Event) -> str:
    details = " ".join(
        f"{name}={value if isinstance(value, str) else json_text(value)}"
        for name, value in event.facts.items()
        if value is not None
    )
    sequence_number = "-" if event.seq is None else str(event.seq)
    return (
        f"{format_moment(event.at) or '-'}  {sequence_number:>6}  {event.type:<19} {event.space or '-'}  {details}"
    ).rstrip()

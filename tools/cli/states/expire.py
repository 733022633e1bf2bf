"""`lastgood expire`: sets or removes the deadline of one space, or of all spaces with a prefix."""

from collections.abc import Iterable
from typing import Final

import click
import msgspec

import lastgood
from lastgood.api.requests import ListSpaces, PutTtl
from lastgood.api.ttls import NEVER
from lastgood.client.deleting.clusters import Cluster, clusters_of, naming_outage
from lastgood.client.files import in_parallel
from lastgood.client.listings import fail_if_names_are_missed
from lastgood.connection.calls import LISTING_LIMIT_MAX, iterate_listing
from lastgood_server.tools.cli.argument_types import SPACE, SpaceTtl, all_option, checked_prefix
from lastgood_server.tools.cli.client import Client, Failure, client_options
from lastgood_server.tools.cli.output import Output, format_count, warn

REQUESTS_IN_FLIGHT: Final = 64
REFUSALS_SHOWN_MAX: Final = 10


class _Report(msgspec.Struct):
    """The result for a prefix. `were_permanent` names those of `changed` that had no deadline before."""

    ttl: str
    dry_run: bool
    changed: list[str] = []
    were_permanent: list[str] = []
    refused: dict[str, str] = {}


@click.command(
    epilog="\b\nExample:\n  lastgood expire session:17 30m\n  lastgood expire session:17 never\n"
    "  lastgood expire --prefix session: 1d --dry-run"
)
@click.argument("words", metavar="[NAME] TIME|never", nargs=-1)
@click.option("--prefix", help="Change all spaces whose names start with this prefix, including permanent ones.")
@click.option("--dry-run", is_flag=True, help="With --prefix: count the spaces, and change nothing.")
@all_option()
@client_options
def expire(client: Client, words: tuple[str, ...], prefix: str | None, dry_run: bool, allows_all: bool) -> None:
    """Delete a space after TIME, such as 30m, or remove its deadline with `never`.

    With --prefix, the command is not atomic, and can be repeated after any failure. It does not affect later spaces.
    """
    prefix = checked_prefix(prefix, allows_all)
    if len(words) != (2 if prefix is None else 1):
        raise click.UsageError("specify a NAME or --prefix, and then a time such as 30m, or `never`")
    context = click.get_current_context()
    ttl = SpaceTtl().convert(words[-1], None, context)
    if prefix is None:
        if dry_run:
            raise click.UsageError("--dry-run applies only to --prefix")
        name = SPACE.convert(words[0], None, context)
        client.run(lambda store: store.ask(PutTtl(space=name, ttl=ttl)))
        outcome = "has no deadline" if ttl == NEVER else f"expires in {ttl}"
        client.out.line({"space": name, "ttl": ttl}, f"{name} {outcome}")
        return
    report = client.run(lambda store: _expire_prefix(store, prefix, _Report(ttl, dry_run)))
    if report.refused:
        if not client.out.as_json:
            _print_report(client.out, report)
        detail = f"the deadline of {format_count(len(report.refused), 'space')} could not be changed"
        raise Failure(detail, **msgspec.structs.asdict(report))
    client.out.document(report, lambda: _print_report(client.out, report))


async def _expire_prefix(store: lastgood.Store, prefix: str, report: _Report) -> _Report:
    await fail_if_names_are_missed(store, prefix)
    # All clusters of a fleet are listed before anything changes.
    selected = [space for cluster in await clusters_of(store) for space in await _select(cluster, prefix, report.ttl)]

    async def change(space: tuple[Cluster, str, bool]) -> None:
        cluster, name, is_permanent = space
        try:
            if not report.dry_run:
                with naming_outage(cluster):
                    await cluster.stream.ask(PutTtl(space=name, ttl=report.ttl))
        except lastgood.Pinned as error:
            report.refused[name] = str(error)
        except lastgood.NotFound as error:
            if error.extra.get("unsupported"):  # an older node lacks the operation, not the space
                raise
            report.refused[name] = "it no longer exists; see `lastgood space restore --help`"
        else:
            report.changed.append(name)
            if is_permanent:
                report.were_permanent.append(name)

    await in_parallel(selected, REQUESTS_IN_FLIGHT, change)
    return report


async def _select(cluster: Cluster, prefix: str, ttl: str) -> Iterable[tuple[Cluster, str, bool]]:
    """Returns the name of each space to change, and whether it is permanent. The earliest deadlines come first."""
    request = ListSpaces(prefix=prefix, limit=LISTING_LIMIT_MAX)
    with naming_outage(cluster):
        listing = iterate_listing(cluster.stream.ask, request, "after", lambda last: last.name)
        spaces = [(not info.expires, info.expires, info.name) async for info in listing if info.expires or ttl != NEVER]
    return [(cluster, name, is_permanent) for is_permanent, _, name in sorted(spaces)]


def _print_report(out: Output, report: _Report) -> None:
    spaces = format_count(len(report.changed), "space")
    if report.ttl == NEVER:
        out.say(f"{'would remove' if report.dry_run else 'removed'} the deadline of {spaces}")
    else:
        verb = "would set" if report.dry_run else "set"
        out.say(f"{verb} {spaces} to expire in {report.ttl}; {len(report.were_permanent):,} had no deadline before")
    for name, reason in sorted(report.refused.items())[:REFUSALS_SHOWN_MAX]:
        warn(f"skipped {name}: {reason}")

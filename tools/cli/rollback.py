"""`lastgood rollback` and `lastgood wal`: rolls spaces back, and lists their before-images.

The arguments select one of three kinds of rollback: of one space, of many spaces in bulk, or of selected spaces and
fields.
"""

from __future__ import annotations

import codecs
from collections.abc import Awaitable, Callable
from contextlib import suppress
from datetime import datetime
from functools import partial
from typing import IO, Any, Final

import click
import msgspec

import lastgood
from lastgood.answers import SpaceMended, StateDiff
from lastgood.moments import time_of
from lastgood.names import is_space_name
from lastgood.rollbacks.record import UNDO_PREFIX
from lastgood_server.tools.cli.client import Client, client_options, failure, failure_with_notes, past_guards
from lastgood_server.tools.cli.output import Output, counted, moment, named, notice, shell_word, size_text
from lastgood_server.tools.cli.refs import (
    MOMENT,
    NATURAL,
    SPACE,
    SPACE_AT,
    SPACE_OR_MOMENT,
    Integer,
    is_moment,
    local_time_text,
    make_absolute,
    means_space,
    with_moment,
)
from lastgood_server.tools.cli.rollback_progress import ProgressLines
from lastgood_server.tools.cli.state import change_text, fetch_diff, print_diff, tell_other_authors

ITEMS_SHOWN_MAX: Final = 20  # spaces
CLI_PROGRAM: Final = "lastgood"  # this command, as the author of changes
UNDO_LABEL_PREFIX: Final = "@before-rollback-"  # with a number that no other rollback has


def _single_value(context: click.Context, option: click.Parameter, values: tuple[Any, ...]) -> Any:
    """Rejects a repeated option. Click would keep only the last value, and select data that the user did not mean."""
    if len(values) > 1:
        remedy = "join the conditions with `and` or `or`" if option.name == "where" else "run one rollback for each"
        raise click.BadParameter(f"specify it only once; {remedy}")
    return values[0] if values else None


_single_use_option = partial(click.option, multiple=True, callback=_single_value)


@click.command(
    epilog="\b\nExample:\n  lastgood rollback room-17 @v2.3.0 --dry-run\n  lastgood rollback room-17 @v2.3.0\n  "
    "lastgood rollback room-17 '10m ago' --dry-run\n  lastgood rollback room-17 --update v2.3.1\n  "
    "lastgood rollback --prefix player- @v2.3.0 --dry-run\n  lastgood rollback --prefix player- '10m ago' --dry-run\n  "
    "lastgood rollback --prefix player- --update v2.3.1\n  "
    "lastgood rollback --prefix player- --where 'gold < 0' --only gold --dry-run"
)
@click.argument("space", metavar="[SPACE]", type=SPACE_OR_MOMENT, required=False)
@click.argument("target", metavar="[MOMENT]", type=MOMENT, required=False)
@click.option("--prefix", default=None, help="Atomically roll back all spaces with this prefix.")
@click.option("--lvc", type=NATURAL, default=None, help="Roll back to this version (LVC).")
@click.option("--update", default=None, metavar="LABEL|ID", help="Roll back to before this update, confirmed or not.")
@click.option("--dry-run", is_flag=True, help="Only show what would change.")
@click.option("--if-lvc", type=NATURAL, default=None, help="Refuse unless the space is at this version (LVC).")
@click.option("--keep-new", is_flag=True, help="With multiple spaces: keep those created after the target moment.")
@click.option(
    "--or-before",
    is_flag=True,
    help="With multiple spaces: use the nearest earlier state if that time is no longer retained.",
)
@_single_use_option("--where", metavar="CONDITION", help="Only spaces that match this condition, such as 'gold < 0'.")
@_single_use_option("--only", metavar="PATH", help="Only this part of the state, or this table.")
@_single_use_option(
    "--by", metavar="PROGRAM|TOKEN", help="Only spaces that this program or token changed after the target moment."
)
@_single_use_option("--names", type=click.File("rb"), help="Only the spaces listed in this file, one per line.")
@click.option(
    "--group-size",
    type=Integer(1),
    default=None,
    metavar="N",
    help="Roll back N spaces at a time, in at most 32 groups. Repeat the command to resume it.",
)
@click.option("--reason", default=None, help="Reason to record in the event.")
@client_options
def rollback(
    client: Client,
    space: str | None,
    target: str | None,
    prefix: str | None,
    lvc: int | None,
    update: str | None,
    dry_run: bool,
    if_lvc: int | None,
    keep_new: bool,
    or_before: bool,
    where: str | None,
    only: str | None,
    by: str | None,
    names: IO[bytes] | None,
    group_size: int | None,
    reason: str | None,
) -> None:
    """Roll one or more spaces back to a snapshot, a time, a version, or the state before an update.

    MOMENT is a snapshot's number, @LABEL, lvc:N, update:LABEL or a time: 14:05, 'yesterday 18:00', '5m ago',
    2026-12-21T14:05+01:00.

    Every transaction and rollback increments the version (LVC) of a space. `lastgood wal` lists the versions, and
    `lastgood space show` reports their retention. The state before the rollback is kept as a snapshot, so you can undo
    the rollback.

    CONDITION compares fields of the state, such as 'gold < 0' or 'players/*/gold < 0 and round > 5'. For SQLite
    databases, it is a query that returns rows if the data is bad. Without a MOMENT, each space is rolled back to its
    latest state that does not match. With --only, other fields keep their current values, but valid changes to the
    selected field are also rolled back.
    """
    chosen: dict[str, Any] = {
        "where": where,
        "only": only,
        "by": by,
        "names": None if names is None else read_space_names(names),
        "group_size": group_size,
    }
    space, target = _detach_moment(space, target)
    # A name such as 14:05 means a space only if another argument specifies the moment.
    has_moment = (target, lvc, update) != (None, None, None)
    is_space = space is not None and (is_space_name(space) if has_moment else means_space(space))
    if any(one is not None for one in chosen.values()) or (space or "").startswith(UNDO_PREFIX):
        if prefix is None and names is None and is_space:
            space, target, chosen["names"] = target, None, [space]
        if lvc is not None or if_lvc is not None or keep_new or target is not None:
            raise click.UsageError(
                "--where, --only, --by, --names and --group-size accept one moment and cannot be combined with --lvc "
                "or --keep-new"
            )
        if (space is None) == (update is None) and (space is not None or where is None):
            raise click.UsageError("specify a moment to roll back to, or a condition with --where")
        options = {"to": space, "update": update, "or_before": or_before, **chosen}
        _roll_back_selected(client, prefix, reason, dry_run=dry_run, **options)
        return
    if prefix is not None or space is None or not is_space:
        if target is not None or lvc is not None or if_lvc is not None or (space is None) == (update is None):
            raise click.UsageError("to roll back multiple spaces, specify a @LABEL, a time or --update LABEL|ID")
        if prefix is None and space is not None and not space.startswith("@"):
            raise click.UsageError(f"specify the space to roll back to {space!r}, or use --prefix for multiple spaces")
        options = {"to": space, "update": update, "keep_new": keep_new, "or_before": or_before}
        _roll_back_many(client, prefix, reason, dry_run=dry_run, **options)
        return
    if [target, lvc, update].count(None) != 2:
        raise click.UsageError("specify a moment (ID, @LABEL or a time), --lvc N or --update LABEL|ID")

    fields: StateDiff | None = None
    then: str | None = None

    async def work(store: lastgood.Store) -> lastgood.RolledBack | lastgood.DryRun:
        nonlocal fields, then
        handle = await _open_existing_space(store, space)
        to, then = await make_absolute(store, target)
        if dry_run:
            if if_lvc is not None and (now_lvc := (await handle.info()).lvc) != if_lvc:
                raise lastgood.Conflict(f"space {space!r} is at LVC {now_lvc}, not {if_lvc}")
            if target is not None and then is not None and (await handle.moment(target)).snapshot is not None:
                then = None  # it is a label
            if not client.out.as_json:
                with suppress(lastgood.Refused):  # the space has other content
                    before = f"lvc:{lvc}" if update is None else f"update:{update}"
                    fields = await fetch_diff(store, space, "live", target or before)
            return await handle.rollback_dry_run(target, lvc=lvc, update=update)

        async def back() -> lastgood.RolledBack:
            now = await store.space(space)  # a guard that was rolled back has given it a new epoch
            return await now.rollback(to, lvc=lvc, if_lvc=if_lvc, reason=reason, update=update)

        return await past_guards(store, back)

    report = client.run(work)
    client.out.document(report, lambda: _tell_one(client.out, space, report, then, fields, target))


def _detach_moment(first_argument: str | None, second_argument: str | None) -> tuple[str | None, str | None]:
    """Reads `SPACE@MOMENT` as `SPACE MOMENT`."""
    if first_argument is None or "@" not in first_argument or is_moment(first_argument):
        return first_argument, second_argument
    return with_moment(SPACE_AT.convert(first_argument, None, None), second_argument)


def _tell_one(
    out: Output,
    space: str,
    report: lastgood.RolledBack | lastgood.DryRun,
    then: str | None,
    fields: StateDiff | None,
    target: str | None,
) -> None:
    """Prints the answer for one space. `then`: the time that was named."""
    if isinstance(report, lastgood.DryRun):
        out.say(
            f"{report.pages_changed} page{'s' * (report.pages_changed != 1)} would change"
            + (f", back to {then}" if then else "")
            + (f" (lvc:{report.to_lvc})" if then and report.to_lvc is not msgspec.UNSET else "")
        )
        _print_undone_count(out, "changes to undo", report)
        if report.ranges and not (out.terminal and fields is not None):
            out.table(["first page", "count"], report.ranges)
        if fields is not None:
            print_diff(out, fields)
        return
    if out.terminal:
        destination = then or f"lvc:{report.to_lvc}"
        if report.snapshot is not None:
            destination = target if target and target.startswith("@") else f"snapshot {report.snapshot}"
        out.paragraph(f"{space} rolled back to {destination}{_undone_text(report.undone or 0)}")
        _print_authors(out, report)
    else:
        members = "from_lvc to_lvc lvc epoch snapshot left_snapshot pages_reverted verified took_ms"
        back_to = [("back to", then)] if then is not None and report.snapshot is None else []
        out.facts([("space", space), *back_to, *named(report, members)])
        _print_undone_count(out, "changes undone", report)
    if report.left_snapshot is not None:
        out.say(f"undo it: lastgood rollback {space} {report.left_snapshot}")


def _undone_text(count: int, *, dry_run: bool = False) -> str:
    return f"; {counted(count, 'change')} {'would be ' * dry_run}undone" if count else ""


def _bulk_summary(report: lastgood.SpacesRolledBack, destination: str | None, *, dry_run: bool) -> str:
    would_be = "would be " * dry_run
    text = f"{counted(report.changed, 'space')} {would_be}rolled back"
    if destination:
        text += f" to {destination}"
    if report.earlier:
        text += f" ({report.earlier:,} of them to an earlier state)"
    text += _undone_text(report.writes or 0, dry_run=dry_run)
    if report.made:
        text += f"; {counted(report.made, 'newer space')} {would_be}deleted"
    if report.restored:
        text += f"; {counted(report.restored, 'deleted space')} {would_be}restored"
    return text


async def _open_existing_space(store: lastgood.Store, name: str) -> lastgood.Space:
    """Opens a space. If it was deleted, the error explains how to restore it."""
    try:
        return await store.space(name)
    except lastgood.NotFound:
        async for deleted_space in store.deleted_spaces(name):
            if deleted_space.name == name:
                remedy = f"run `lastgood space restore {name}` before rolling it back"
                raise lastgood.NotFound(
                    f"space {name!r} was deleted at {moment(deleted_space.deleted)}: {remedy}"
                ) from None
        raise


def read_space_names(file: IO[bytes]) -> list[str]:
    """Accepts UTF-8 with or without a byte-order mark, and UTF-16 as Windows programs write it."""
    content = file.read()
    is_utf16 = content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
    names = content.decode("utf-16" if is_utf16 else "utf-8-sig", "replace").split()
    if not names:
        raise click.UsageError("--names: the file contains no space names")
    return names


async def _reject_ambiguous_label(store: lastgood.Store, target: str | None) -> None:
    """Raises Conflict if `target` is a label of several prefixes, because the API would silently use the newest."""
    if target is None or not target.startswith("@") or target.startswith(UNDO_LABEL_PREFIX):
        return
    prefixes = (await past_guards(store, lambda: store.rollback_dry_run(to=target))).prefixes or []
    if len(prefixes) > 1:
        choices = " or ".join(f"--prefix {shell_word(prefix)}" for prefix in prefixes[:ITEMS_SHOWN_MAX])
        raise lastgood.Conflict(f"snapshots {target} were taken of several prefixes; select one with {choices}")


async def _warn_of_ambiguous_update(store: lastgood.Store, label: str) -> None:
    """Warns if recent updates with this label covered different spaces, because only the newest is rolled back."""
    updates = [update for update in await store.updates.list() if update.label == label]
    if len({update.prefix or frozenset(part.space for part in update.spaces) for update in updates}) > 1:
        text = (
            f"only the newest update {label!r} (ID {updates[0].id}) is selected. Other spaces had separate updates "
            "with that label"
        )
        notice({"notice": f"{text}; select them with --prefix"})


def _run_rollback(
    client: Client,
    work: Callable[[lastgood.Store], Awaitable[lastgood.SpacesRolledBack]],
    activity: str,
    *,
    dry_run: bool,
    has_groups: bool = False,
) -> lastgood.SpacesRolledBack:
    """Runs a rollback of many spaces. Ctrl-C stops only the client, so the outcome is then reported as unknown."""

    async def work_with_notes(store: lastgood.Store) -> lastgood.SpacesRolledBack:
        try:
            return await work(store)
        except lastgood.LastgoodError as error:
            raise failure_with_notes(error, local=client.local) from None

    try:
        return client.run(work_with_notes, doing=activity)
    except KeyboardInterrupt:
        if dry_run:
            raise
        message = (
            "if the cluster received the rollback, it will continue; `lastgood history` shows it once it has finished"
        )
        if has_groups:
            message = "the current group may still complete; repeat the command within an hour to continue"
        raise failure(lastgood.UnknownOutcome(message)) from None


def _roll_back_many(client: Client, prefix: str | None, reason: str | None, *, dry_run: bool, **options: Any) -> None:
    """Rolls back many spaces in bulk. `options` are passed to `Store.rollback`."""
    if (options["to"] or "").startswith(UNDO_LABEL_PREFIX):  # the undo of a part is a selective rollback
        options["progress"] = ProgressLines()

    async def roll_back(store: lastgood.Store) -> lastgood.SpacesRolledBack:
        if prefix is None:
            await _reject_ambiguous_label(store, options["to"])
            if options["update"] is not None:
                await _warn_of_ambiguous_update(store, options["update"])
        if dry_run:
            return await store.rollback_dry_run(prefix, **options)
        options["to"], _ = await make_absolute(store, options["to"])
        return await past_guards(store, lambda: store.rollback(prefix, reason=reason, **options))

    doing = "looking up past states"
    report = _run_rollback(client, roll_back, doing, dry_run=dry_run)

    def human() -> None:
        if report.only:  # the undo of a part
            _print_selective_report(client.out, report, {**options, "where": None, "by": None})
            return
        names = ["rolled back", "changes undone", "deleted, made since", "restored, deleted since"]
        if dry_run:
            names = ["to roll back", "changes to undo", "to delete, made since", "to restore, deleted since"]
        then = None if report.to is None else local_time_text(time_of(report.to, datetime.now().astimezone()))
        back_to = [] if then is None else [("back to", then)]
        counts = report.changed, report.writes, report.made, report.restored
        earlier = [("to a state before that", report.earlier)] if report.earlier else []
        if client.out.terminal:
            client.out.paragraph(_bulk_summary(report, then or report.to, dry_run=dry_run))
        else:
            client.out.facts([*back_to, *zip(names, counts, strict=True), *earlier])
        _print_authors(client.out, report)
        if report.deleted:
            more = ", …" if report.made > len(report.deleted) else ""
            client.out.say(f"{'to delete' if dry_run else 'deleted'}: {', '.join(report.deleted)}{more}")
            if not dry_run and (more or report.restored):  # a restored space may have one of the names now
                client.out.say("they are kept: lastgood space list --deleted")
            elif not dry_run:
                client.out.say(f"bring them back: lastgood space restore {' '.join(report.deleted)}")
        if report.undo is not None:
            client.out.say(f"undo it: lastgood rollback {report.undo}")

    client.out.document(report, human)


def _explain_no_changes(report: lastgood.SpacesRolledBack, where: str | None, by: str | None) -> str:
    if report.without:
        return "the matching spaces are listed below"
    none = f"none matches {where!r}" if where else f"none differs from {report.to}"
    if by:
        none = f"none {f'that matches {where!r} ' if where else ''}has a change by {by!r} to roll back"
    return f"{report.seen or 0:,} space{'' if report.seen == 1 else 's'} examined, {none}"


def _roll_back_selected(
    client: Client, prefix: str | None, reason: str | None, *, dry_run: bool, **options: Any
) -> None:
    """Rolls back only what is bad. `how`: arguments of `Store.rollback`."""
    has_groups = options.get("group_size") is not None or (options["to"] or "").startswith(UNDO_PREFIX)
    options["progress"] = ProgressLines()

    async def roll_back(store: lastgood.Store) -> lastgood.SpacesRolledBack:
        if prefix is None and options["names"] is None:
            await _reject_ambiguous_label(store, options["to"])
            if options["update"] is not None:
                await _warn_of_ambiguous_update(store, options["update"])
        if not has_groups:  # groups resolve the moment themselves, and recognize a repeated command by its text
            options["to"], _ = await make_absolute(store, options["to"])
        if dry_run:
            return await past_guards(store, lambda: store.rollback_dry_run(prefix, **options))
        return await past_guards(store, lambda: store.rollback(prefix, reason=reason, **options))

    report = _run_rollback(client, roll_back, "searching for matching spaces", dry_run=dry_run, has_groups=has_groups)
    client.out.document(report, lambda: _print_selective_report(client.out, report, options, client.cluster))
    if report.incomplete:
        click.echo(f"spaces skipped because their history has a gap: {report.incomplete:,}", err=True)
        raise click.exceptions.Exit(1)


def _print_selective_report(
    out: Output, report: lastgood.SpacesRolledBack, options: dict[str, Any], cluster: str | None = None
) -> None:
    """Prints the answer to a rollback of chosen spaces or parts."""
    spaces, without, only = report.spaces or [], report.without or [], report.only or options.get("only")
    count = f"{report.changed:,} space{'' if report.changed == 1 else 's'}"
    if report.dry_run:
        to_good = options["to"] is None and options["update"] is None and report.changed and not without
        told = f"; each has a good {'value' if only else 'state'}" if to_good else ""
        staying = {line.partition(": ")[0] for line in without} - {row.space for row in spaces}  # not only a member
        out.say(f"{report.changed + len(staying):,} of {report.seen or 0:,} spaces match{told}")
        for one in spaces[:ITEMS_SHOWN_MAX]:
            out.say(_preview_line(one))
        if len(spaces) > ITEMS_SHOWN_MAX:
            out.say(f"… ({ITEMS_SHOWN_MAX} of {report.changed:,}; --json has all)")
    elif not report.changed:
        out.say(f"nothing was rolled back: {_explain_no_changes(report, options['where'], options['by'])}")
    elif only:
        out.say(f"{only} rolled back in {count}, no other field was touched")
    else:
        out.say(f"{count} rolled back, no other was touched")
    if report.unknown_paths:
        out.say(f"no state has a value to compare at: {', '.join(report.unknown_paths)}")
    if not report.changed:
        tell_other_authors(out, report.other_authors or [])
    if report.writes:
        what = f"changes{f' of {only}' if only else ''} {'to undo' if report.dry_run else 'undone'}, good or bad"
        out.say(f"{what}: {'at most ' if report.at_most else ''}{report.writes:,}")
        _print_authors(out, report, by=options["by"])
    for name in without[:ITEMS_SHOWN_MAX]:
        out.say(f"not rolled back: {name}{'' if ': ' in name else ': it has no good state'}")
    if len(without) > ITEMS_SHOWN_MAX:
        out.say(f"… ({ITEMS_SHOWN_MAX} of {len(without):,}; --json has all)")
    if report.paused_ms:
        pause = f"{report.paused_ms / 1000:.2f} s"
        out.say(f"writes were paused for {f'at most {pause} in each group' if report.groups else pause}")
    if report.undo is not None:  # with --only it is right at every feature level
        options = f" --only {shell_word(only)}" if only else ""
        options += f" --cluster {cluster}" if cluster and report.groups else ""
        out.say(f"undo it: lastgood rollback {report.undo}{options}")


def _preview_line(preview: SpaceMended) -> str:
    """Describes what a selective rollback would change in one space, and where the restored values come from."""
    changes = ", ".join(map(change_text, preview.changes)) + (" …" if preview.more else "")
    time = f", as of {moment(preview.at)}" if preview.at else ""
    if preview.versions:  # no single moment has all these values
        return f"{preview.space}   {changes}, from {preview.versions} versions"
    if not changes:
        return f"{preview.space}   lvc:{preview.lvc}{time}"
    return f"{preview.space}   {changes}{time} (lvc:{preview.lvc})"


def _print_undone_count(out: Output, label: str, report: lastgood.RolledBack | lastgood.DryRun) -> None:
    if report.undone:
        out.say(f"{label}: {report.undone:,}")
        _print_authors(out, report)


def _print_authors(
    out: Output, report: lastgood.SpacesRolledBack | lastgood.RolledBack | lastgood.DryRun, by: str | None = None
) -> None:
    """Lists the authors whose changes a rollback overwrites.

    Suggests a repair if they include anyone other than this CLI and the author that `by` selects.
    """
    authors = report.authors or []
    for one in authors[:ITEMS_SHOWN_MAX] if any(one.program or one.by for one in authors) else ():
        who = " ".join(filter(None, [one.program, one.by and f"({one.by})"])) or "other or unknown authors"
        out.say(f"  {one.count:,} by {who}")
    if len(authors) > ITEMS_SHOWN_MAX:
        out.say(f"  … ({ITEMS_SHOWN_MAX} of {len(authors):,} authors; --json has all)")
    if getattr(report, "authors_complete", None) is False:
        out.say("  not all authors were looked up; `lastgood changed` lists them")
    others = getattr(report, "other_authors", None) or []
    if any(one.program != CLI_PROGRAM and (by is None or one.program in [None, *others]) for one in authors):
        is_dry = isinstance(report, lastgood.DryRun) or getattr(report, "dry_run", False)
        way = "use `lastgood repair`" if is_dry else "undo this and use `lastgood repair --rolled-back-too`"
        out.say(f"to keep the good ones, {way}{'' if out.terminal and not is_dry else ' instead'}")


@click.command(epilog="\b\nExample:\n  lastgood wal room-17 --limit 20\n  lastgood wal room-17 --json | head -1")
@click.argument("space", type=SPACE)
@click.option("--from-seq", type=NATURAL, default=0, help="Begin with this log_seq.")
@click.option("--limit", type=Integer(1), default=None, help="Maximum number of records to show.")
@client_options
def wal(client: Client, space: str, from_seq: int, limit: int | None) -> None:
    """Show the undo log of a space, oldest first. With --json, also show the overwritten bytes."""

    async def read_records(store: lastgood.Store) -> list[lastgood.WalRecord]:
        handle = await store.space(space)
        records: list[lastgood.WalRecord] = []
        async for record in handle.wal(from_seq, limit=limit):
            if client.out.as_json:
                client.out.line(record, "")
            else:
                records.append(msgspec.structs.replace(record, before=None))
        return records

    records = client.run(read_records)
    if client.out.as_json:
        return
    columns = "seq=log_seq kind lvc epoch offset length tx=tx_id at by program address"
    if client.out.terminal:
        columns = "seq=log_seq kind lvc offset length at program" + " by" * any(record.by for record in records)
    client.out.show(records, columns, length=size_text)

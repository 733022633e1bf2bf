"""`lastgood rollback` and `lastgood wal`: rolls spaces back, and lists the before-images."""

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
    fixed,
    is_moment,
    means_space,
    time_told,
    with_moment,
)
from lastgood_server.tools.cli.rollback_progress import ProgressLines
from lastgood_server.tools.cli.state import change_text, difference, tell, tell_other_authors

SHOWN: Final = 20  # spaces
OWN: Final = "lastgood"  # this command, as the author of changes
UNDO: Final = "@before-rollback-"  # with a number that no other rollback has


def _once(context: click.Context, option: click.Parameter, values: tuple[Any, ...]) -> Any:
    """Returns the value of an option, and refuses several: click would use only the last, and choose other spaces or
    parts than the user means."""
    if len(values) > 1:
        instead = "join the conditions with `and` or `or`" if option.name == "where" else "run one rollback for each"
        raise click.BadParameter(f"specify it only once; {instead}")
    return values[0] if values else None


_choice = partial(click.option, multiple=True, callback=_once)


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
@_choice("--where", metavar="CONDITION", help="Only spaces that match this condition, such as 'gold < 0'.")
@_choice("--only", metavar="PATH", help="Only this part of the state, or this table.")
@_choice(
    "--by", metavar="PROGRAM|TOKEN", help="Only spaces that this program or token changed after the target moment."
)
@_choice("--names", type=click.File("rb"), help="Only the spaces listed in this file, one per line.")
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
        "names": None if names is None else names_in(names),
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
        how = {"to": space, "update": update, "or_before": or_before, **chosen}
        selective(client, prefix, reason, dry_run=dry_run, **how)
        return
    if prefix is not None or space is None or not is_space:
        if target is not None or lvc is not None or if_lvc is not None or (space is None) == (update is None):
            raise click.UsageError("to roll back multiple spaces, specify a @LABEL, a time or --update LABEL|ID")
        if prefix is None and space is not None and not space.startswith("@"):
            raise click.UsageError(f"specify the space to roll back to {space!r}, or use --prefix for multiple spaces")
        how = {"to": space, "update": update, "keep_new": keep_new, "or_before": or_before}
        _many(client, prefix, reason, dry_run=dry_run, **how)
        return
    if [target, lvc, update].count(None) != 2:
        raise click.UsageError("specify a moment (ID, @LABEL or a time), --lvc N or --update LABEL|ID")

    fields: StateDiff | None = None
    then: str | None = None

    async def work(store: lastgood.Store) -> lastgood.RolledBack | lastgood.DryRun:
        nonlocal fields, then
        handle = await _living(store, space)
        to, then = await fixed(store, target)
        if dry_run:
            if if_lvc is not None and (now_lvc := (await handle.info()).lvc) != if_lvc:
                raise lastgood.Conflict(f"space {space!r} is at LVC {now_lvc}, not {if_lvc}")
            if target is not None and then is not None and (await handle.moment(target)).snapshot is not None:
                then = None  # it is a label
            if not client.out.as_json:
                with suppress(lastgood.Refused):  # the space has other content
                    before = f"lvc:{lvc}" if update is None else f"update:{update}"
                    fields = await difference(store, space, "live", target or before)
            return await handle.rollback_dry_run(target, lvc=lvc, update=update)

        async def back() -> lastgood.RolledBack:
            now = await store.space(space)  # a guard that was rolled back has given it a new epoch
            return await now.rollback(to, lvc=lvc, if_lvc=if_lvc, reason=reason, update=update)

        return await past_guards(store, back)

    done = client.run(work)
    client.out.document(done, lambda: _tell_one(client.out, space, done, then, fields, target))


def _detach_moment(first: str | None, target: str | None) -> tuple[str | None, str | None]:
    """Reads `SPACE@MOMENT` as `SPACE MOMENT`."""
    if first is None or "@" not in first or is_moment(first):
        return first, target
    return with_moment(SPACE_AT.convert(first, None, None), target)


def _tell_one(
    out: Output,
    space: str,
    done: lastgood.RolledBack | lastgood.DryRun,
    then: str | None,
    fields: StateDiff | None,
    target: str | None,
) -> None:
    """Prints the answer for one space. `then`: the time that was named."""
    if isinstance(done, lastgood.DryRun):
        out.say(
            f"{done.pages_changed} page{'s' * (done.pages_changed != 1)} would change"
            + (f", back to {then}" if then else "")
            + (f" (lvc:{done.to_lvc})" if then and done.to_lvc is not msgspec.UNSET else "")
        )
        _tell_undone(out, "changes to undo", done)
        if done.ranges and not (out.terminal and fields is not None):
            out.table(["first page", "count"], done.ranges)
        if fields is not None:
            tell(out, fields)
        return
    if out.terminal:
        destination = then or f"lvc:{done.to_lvc}"
        if done.snapshot is not None:
            destination = target if target and target.startswith("@") else f"snapshot {done.snapshot}"
        out.paragraph(f"{space} rolled back to {destination}{_undone_text(done.undone or 0)}")
        _tell_authors(out, done)
    else:
        members = "from_lvc to_lvc lvc epoch snapshot left_snapshot pages_reverted verified took_ms"
        back_to = [("back to", then)] if then is not None and done.snapshot is None else []
        out.facts([("space", space), *back_to, *named(done, members)])
        _tell_undone(out, "changes undone", done)
    if done.left_snapshot is not None:
        out.say(f"undo it: lastgood rollback {space} {done.left_snapshot}")


def _undone_text(count: int, *, dry_run: bool = False) -> str:
    return f"; {counted(count, 'change')} {'would be ' * dry_run}undone" if count else ""


def _summary_of_many(done: lastgood.SpacesRolledBack, destination: str | None, *, dry_run: bool) -> str:
    would = "would be " * dry_run
    text = f"{counted(done.changed, 'space')} {would}rolled back"
    if destination:
        text += f" to {destination}"
    if done.earlier:
        text += f" ({done.earlier:,} of them to an earlier state)"
    text += _undone_text(done.writes or 0, dry_run=dry_run)
    if done.made:
        text += f"; {counted(done.made, 'newer space')} {would}deleted"
    if done.restored:
        text += f"; {counted(done.restored, 'deleted space')} {would}restored"
    return text


async def _living(store: lastgood.Store, name: str) -> lastgood.Space:
    """Opens a space. If it was deleted, the error says how to get it back."""
    try:
        return await store.space(name)
    except lastgood.NotFound:
        async for one in store.deleted_spaces(name):
            if one.name == name:
                way = f"run `lastgood space restore {name}` before rolling it back"
                raise lastgood.NotFound(f"space {name!r} was deleted at {moment(one.deleted)}: {way}") from None
        raise


def names_in(file: IO[bytes]) -> list[str]:
    """Reads names of spaces, also as programs on Windows write them: with a byte-order mark, or in UTF-16."""
    raw = file.read()
    is_wide = raw.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
    names = raw.decode("utf-16" if is_wide else "utf-8-sig", "replace").split()
    if not names:
        raise click.UsageError("--names: the file contains no space names")
    return names


async def _check_label(store: lastgood.Store, to: str | None) -> None:
    """Raises Conflict if `to`, given without a prefix, is a label of several: the API would take the newest."""
    if to is None or not to.startswith("@") or to.startswith(UNDO):
        return
    prefixes = (await past_guards(store, lambda: store.rollback_dry_run(to=to))).prefixes or []
    if len(prefixes) > 1:
        choices = " or ".join(f"--prefix {shell_word(prefix)}" for prefix in prefixes[:SHOWN])
        raise lastgood.Conflict(f"snapshots {to} were taken of several prefixes; select one with {choices}")


async def _tell_of_others(store: lastgood.Store, label: str) -> None:
    """Warns if recent updates of that label covered different spaces: without a prefix only the newest is undone."""
    updates = [one for one in await store.updates.list() if one.label == label]
    if len({one.prefix or frozenset(part.space for part in one.spaces) for one in updates}) > 1:
        text = (
            f"only the newest update {label!r} (ID {updates[0].id}) is selected. Other spaces had separate updates "
            "with that label"
        )
        notice({"notice": f"{text}; select them with --prefix"})


def _run(
    client: Client,
    work: Callable[[lastgood.Store], Awaitable[lastgood.SpacesRolledBack]],
    doing: str,
    *,
    dry_run: bool,
    has_groups: bool = False,
) -> lastgood.SpacesRolledBack:
    """Runs a rollback of many spaces. Ctrl-C ends only the wait for it, so the outcome is unknown then."""

    async def work_with_notes(store: lastgood.Store) -> lastgood.SpacesRolledBack:
        try:
            return await work(store)
        except lastgood.LastgoodError as error:
            raise failure_with_notes(error, local=client.local) from None

    try:
        return client.run(work_with_notes, doing=doing)
    except KeyboardInterrupt:
        if dry_run:
            raise
        told = (
            "if the cluster received the rollback, it will continue; `lastgood history` shows it once it has finished"
        )
        if has_groups:
            told = "the current group may still complete; repeat the command within an hour to continue"
        raise failure(lastgood.UnknownOutcome(told)) from None


def _many(client: Client, prefix: str | None, reason: str | None, *, dry_run: bool, **how: Any) -> None:
    """Rolls back many spaces. `how`: arguments of `Store.rollback`."""
    if (how["to"] or "").startswith(UNDO):  # the undo of a part is a selective rollback
        how["progress"] = ProgressLines()

    async def work(store: lastgood.Store) -> lastgood.SpacesRolledBack:
        if prefix is None:
            await _check_label(store, how["to"])
            if how["update"] is not None:
                await _tell_of_others(store, how["update"])
        if dry_run:
            return await store.rollback_dry_run(prefix, **how)
        how["to"], _ = await fixed(store, how["to"])
        return await past_guards(store, lambda: store.rollback(prefix, reason=reason, **how))

    doing = "looking up past states"
    done = _run(client, work, doing, dry_run=dry_run)

    def human() -> None:
        if done.only:  # the undo of a part
            _tell_chosen(client.out, done, {**how, "where": None, "by": None})
            return
        names = ["rolled back", "changes undone", "deleted, made since", "restored, deleted since"]
        if dry_run:
            names = ["to roll back", "changes to undo", "to delete, made since", "to restore, deleted since"]
        then = None if done.to is None else time_told(time_of(done.to, datetime.now().astimezone()))
        back_to = [] if then is None else [("back to", then)]
        counts = done.changed, done.writes, done.made, done.restored
        earlier = [("to a state before that", done.earlier)] if done.earlier else []
        if client.out.terminal:
            client.out.paragraph(_summary_of_many(done, then or done.to, dry_run=dry_run))
        else:
            client.out.facts([*back_to, *zip(names, counts, strict=True), *earlier])
        _tell_authors(client.out, done)
        if done.deleted:
            more = ", …" if done.made > len(done.deleted) else ""
            client.out.say(f"{'to delete' if dry_run else 'deleted'}: {', '.join(done.deleted)}{more}")
            if not dry_run and (more or done.restored):  # a restored space may have one of the names now
                client.out.say("they are kept: lastgood space list --deleted")
            elif not dry_run:
                client.out.say(f"bring them back: lastgood space restore {' '.join(done.deleted)}")
        if done.undo is not None:
            client.out.say(f"undo it: lastgood rollback {done.undo}")

    client.out.document(done, human)


def _why_nothing(done: lastgood.SpacesRolledBack, where: str | None, by: str | None) -> str:
    if done.without:
        return "the matching spaces are listed below"
    none = f"none matches {where!r}" if where else f"none differs from {done.to}"
    if by:
        none = f"none {f'that matches {where!r} ' if where else ''}has a change by {by!r} to roll back"
    return f"{done.seen or 0:,} space{'' if done.seen == 1 else 's'} examined, {none}"


def selective(client: Client, prefix: str | None, reason: str | None, *, dry_run: bool, **how: Any) -> None:
    """Rolls back only what is bad. `how`: arguments of `Store.rollback`."""
    has_groups = how.get("group_size") is not None or (how["to"] or "").startswith(UNDO_PREFIX)
    how["progress"] = ProgressLines()

    async def work(store: lastgood.Store) -> lastgood.SpacesRolledBack:
        if prefix is None and how["names"] is None:
            await _check_label(store, how["to"])
            if how["update"] is not None:
                await _tell_of_others(store, how["update"])
        if not has_groups:  # groups resolve the moment themselves, and recognize a repeated command by its text
            how["to"], _ = await fixed(store, how["to"])
        if dry_run:
            return await past_guards(store, lambda: store.rollback_dry_run(prefix, **how))
        return await past_guards(store, lambda: store.rollback(prefix, reason=reason, **how))

    done = _run(client, work, "searching for matching spaces", dry_run=dry_run, has_groups=has_groups)
    client.out.document(done, lambda: _tell_chosen(client.out, done, how, client.cluster))
    if done.incomplete:
        click.echo(f"spaces skipped because their history has a gap: {done.incomplete:,}", err=True)
        raise click.exceptions.Exit(1)


def _tell_chosen(out: Output, done: lastgood.SpacesRolledBack, how: dict[str, Any], cluster: str | None = None) -> None:
    """Prints the answer to a rollback of chosen spaces or parts."""
    spaces, without, only = done.spaces or [], done.without or [], done.only or how.get("only")
    count = f"{done.changed:,} space{'' if done.changed == 1 else 's'}"
    if done.dry_run:
        to_good = how["to"] is None and how["update"] is None and done.changed and not without
        told = f"; each has a good {'value' if only else 'state'}" if to_good else ""
        staying = {line.partition(": ")[0] for line in without} - {row.space for row in spaces}  # not only a member
        out.say(f"{done.changed + len(staying):,} of {done.seen or 0:,} spaces match{told}")
        for one in spaces[:SHOWN]:
            out.say(_preview_line(one))
        if len(spaces) > SHOWN:
            out.say(f"… ({SHOWN} of {done.changed:,}; --json has all)")
    elif not done.changed:
        out.say(f"nothing was rolled back: {_why_nothing(done, how['where'], how['by'])}")
    elif only:
        out.say(f"{only} rolled back in {count}, no other field was touched")
    else:
        out.say(f"{count} rolled back, no other was touched")
    if done.unknown_paths:
        out.say(f"no state has a value to compare at: {', '.join(done.unknown_paths)}")
    if not done.changed:
        tell_other_authors(out, done.other_authors or [])
    if done.writes:
        what = f"changes{f' of {only}' if only else ''} {'to undo' if done.dry_run else 'undone'}, good or bad"
        out.say(f"{what}: {'at most ' if done.at_most else ''}{done.writes:,}")
        _tell_authors(out, done, by=how["by"])
    for name in without[:SHOWN]:
        out.say(f"not rolled back: {name}{'' if ': ' in name else ': it has no good state'}")
    if len(without) > SHOWN:
        out.say(f"… ({SHOWN} of {len(without):,}; --json has all)")
    if done.paused_ms:
        pause = f"{done.paused_ms / 1000:.2f} s"
        out.say(f"writes were paused for {f'at most {pause} in each group' if done.groups else pause}")
    if done.undo is not None:  # with --only it is right at every feature level
        options = f" --only {shell_word(only)}" if only else ""
        options += f" --cluster {cluster}" if cluster and done.groups else ""
        out.say(f"undo it: lastgood rollback {done.undo}{options}")


def _preview_line(space: SpaceMended) -> str:
    """Describes what a selective rollback would change in one space, and where the restored values come from."""
    changes = ", ".join(map(change_text, space.changes)) + (" …" if space.more else "")
    time = f", as of {moment(space.at)}" if space.at else ""
    if space.versions:  # no single moment has all these values
        return f"{space.space}   {changes}, from {space.versions} versions"
    if not changes:
        return f"{space.space}   lvc:{space.lvc}{time}"
    return f"{space.space}   {changes}{time} (lvc:{space.lvc})"


def _tell_undone(out: Output, words: str, done: lastgood.RolledBack | lastgood.DryRun) -> None:
    if done.undone:
        out.say(f"{words}: {done.undone:,}")
        _tell_authors(out, done)


def _tell_authors(
    out: Output, done: lastgood.SpacesRolledBack | lastgood.RolledBack | lastgood.DryRun, by: str | None = None
) -> None:
    """Says whose changes a rollback overwrites, and how to keep those of other programs than this one and `by`."""
    authors = done.authors or []
    for one in authors[:SHOWN] if any(one.program or one.by for one in authors) else ():
        who = " ".join(filter(None, [one.program, one.by and f"({one.by})"])) or "other or unknown authors"
        out.say(f"  {one.count:,} by {who}")
    if len(authors) > SHOWN:
        out.say(f"  … ({SHOWN} of {len(authors):,} authors; --json has all)")
    if getattr(done, "authors_complete", None) is False:
        out.say("  not all authors were looked up; `lastgood changed` lists them")
    others = getattr(done, "other_authors", None) or []
    if any(one.program != OWN and (by is None or one.program in [None, *others]) for one in authors):
        is_dry = isinstance(done, lastgood.DryRun) or getattr(done, "dry_run", False)
        way = "use `lastgood repair`" if is_dry else "undo this and use `lastgood repair --rolled-back-too`"
        out.say(f"to keep the good ones, {way}{'' if out.terminal and not is_dry else ' instead'}")


@click.command(epilog="\b\nExample:\n  lastgood wal room-17 --limit 20\n  lastgood wal room-17 --json | head -1")
@click.argument("space", type=SPACE)
@click.option("--from-seq", type=NATURAL, default=0, help="Begin with this log_seq.")
@click.option("--limit", type=Integer(1), default=None, help="Maximum number of records to show.")
@client_options
def wal(client: Client, space: str, from_seq: int, limit: int | None) -> None:
    """Show the undo log of a space, oldest first. With --json, also show the overwritten bytes."""

    async def ask(store: lastgood.Store) -> list[lastgood.WalRecord]:
        handle = await store.space(space)
        records: list[lastgood.WalRecord] = []
        async for record in handle.wal(from_seq, limit=limit):
            if client.out.as_json:
                client.out.line(record, "")
            else:
                records.append(msgspec.structs.replace(record, before=None))
        return records

    records = client.run(ask)
    if client.out.as_json:
        return
    columns = "seq=log_seq kind lvc epoch offset length tx=tx_id at by program address"
    if client.out.terminal:
        columns = "seq=log_seq kind lvc offset length at program" + " by" * any(record.by for record in records)
    client.out.show(records, columns, length=size_text)

"""`lastgood update …`: opens, confirms and aborts updates by hand and in scripts."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from datetime import datetime, timedelta
from functools import partial

import click
from msgspec import UNSET
from msgspec.structs import asdict

import lastgood
from lastgood.moments import time_text
from lastgood.names import is_space_name
from lastgood.routes.key_layout import ROUTES
from lastgood_server.tools.cli.client import Client, client_options, past_guards
from lastgood_server.tools.cli.output import Output, counted, moment, rough_time, shell_word
from lastgood_server.tools.cli.refs import LABEL, LVC_MAX, SPACE, Duration, Integer

REASON_CHARS_MAX = 1_024
SNAPSHOTS_NAMED = 3
LIST_MAX = 1000  # updates in one answer
aside = partial(click.echo, err=True)


@click.group(
    epilog="\b\nExample:\n  lastgood update open room-17 --label v2.3.1 --deadline 30s\n  "
    "lastgood update confirm room-17"
)
def update() -> None:
    """Manage updates, which roll spaces back unless they are confirmed in time."""


@update.command(
    "open",
    epilog="\b\nExample:\n  lastgood update open room-17 --label v2.3.1 --deadline 30s\n  "
    "lastgood update open --prefix room- --label v2.3.1 --deadline 30s",
)
@click.argument("spaces", type=SPACE, nargs=-1)
@click.option("--prefix", default=None, help="Select all spaces with this prefix.")
@click.option("--label", type=LABEL, required=True, help="Name of the update, such as the new version.")
@click.option(
    "--deadline-s",
    "--deadline",
    type=Duration(0.01, 604_800),
    required=True,
    help="Roll back unless the update is confirmed within this duration, such as 30s or 10m.",
)
@client_options
def open_(client: Client, spaces: tuple[str, ...], prefix: str | None, label: str, deadline_s: float) -> None:
    """Start an update: unless it is confirmed in time, all its spaces are rolled back. Writes continue."""
    if bool(spaces) == (prefix is not None):
        raise click.UsageError("specify space names or --prefix")
    names = None if prefix is not None else spaces

    async def begin(store: lastgood.Store) -> lastgood.Update:
        return await past_guards(
            store, lambda: store.updates.open(names, prefix=prefix, label=label, deadline_s=deadline_s)
        )

    opened = client.run(begin)
    _print_change(client.out, opened)


@update.command("confirm", epilog="\b\nExample:\n  lastgood update confirm room-17\n  lastgood update confirm v2.3.1")
@click.argument("which", metavar="ID | LABEL | SPACE [ID]", nargs=-1, required=True)
@client_options
def confirm(client: Client, which: tuple[str, ...]) -> None:
    """Confirm an update and keep its writes. A space name or label selects the matching open update."""
    found = _end(client, which, _confirm)
    _print_change(client.out, found)


@update.command(
    "abort",
    epilog="\b\nExample:\n  lastgood update abort room-17 --reason 'health check is red'\n"
    "  lastgood update abort v2.3.1",
)
@click.argument("which", metavar="ID | LABEL | SPACE [ID]", nargs=-1, required=True)
@click.option("--reason", default=None, help="Reason to record with the update and in its events.")
@client_options
def abort(client: Client, which: tuple[str, ...], reason: str | None) -> None:
    """Abort an update and roll back its spaces. A space name or label selects the matching open update; a number is
    always an update ID.
    """
    if reason is not None and len(reason) > REASON_CHARS_MAX:
        raise click.UsageError(f"--reason has {len(reason)} characters; the limit is {REASON_CHARS_MAX}")
    found = _end(client, which, lambda store, number: store.updates.abort(number, reason))
    _print_change(client.out, found)


@update.command(
    "show",
    epilog="\b\nExample:\n  lastgood update show v2.3.1\n  lastgood update show 12 --spaces --json | grep player-7",
)
@click.argument("which", metavar="ID | LABEL")
@click.option(
    "--spaces", is_flag=True, help="List the update's spaces, or only the changed ones if there are more than 1,024."
)
@client_options
def show(client: Client, which: str, spaces: bool) -> None:
    """Show an update and how many spaces were changed or created during it. A label selects the newest match."""

    async def ask(store: lastgood.Store) -> lastgood.Update:
        _, number = _named((which,))
        found = await store.updates.get((await _newest(store, which)).id if number is None else number)
        if spaces:
            async for part in store.updates.spaces(found.id):
                client.out.line(part, f"{part.space}@{part.snapshot}")
        return found

    found = client.run(ask)
    if not spaces:
        client.out.document(found, lambda: _show(client.out, found))


@update.command("list", epilog="\b\nExample:\n  lastgood update list\n  lastgood update list room-17 --limit 5")
@click.argument("space", type=SPACE, required=False)
@click.option(
    "--limit",
    type=Integer(1, LIST_MAX),
    default=100,
    show_default=True,
    help="Maximum number of entries to show, newest first.",
)
@client_options
def list_(client: Client, space: str | None, limit: int) -> None:
    """List the updates of a space, or of the whole cluster, newest first."""
    found = client.run(lambda store: store.updates.list(space=space, limit=limit))
    rows = []
    for one in found:
        over = {"spaces": one.space or one.count or len(one.spaces), "snapshot": one.snapshot or _snapshots(one)}
        rows.append(asdict(one) | over)
    members = "id label state spaces snapshot opened deadline ended reason"
    if client.out.terminal:
        members = "id label state spaces opened reason"
    client.out.document(found, lambda: client.out.show(rows, members))


def _snapshots(one: lastgood.Update) -> str:
    """Lists the snapshots of an update over several spaces, as far as they fit on a line."""
    named = [f"{part.space}@{part.snapshot}" for part in one.spaces[:SNAPSHOTS_NAMED]]
    return ", ".join(named) + (", …" if len(one.spaces) > len(named) else "")


def _end(
    client: Client,
    which: tuple[str, ...],
    ask: Callable[[lastgood.Store, int], Awaitable[lastgood.Update]],
) -> lastgood.Update:
    space, number = _named(which)

    async def work(store: lastgood.Store) -> lastgood.Update:
        if number is None:
            return await ask(store, await _open_one(store, which[0]))
        if space is not None:
            found = await store.updates.get(number)
            below = found.prefix is not UNSET and space.startswith(found.prefix)
            if not below and all(part.space != space for part in found.spaces):
                raise lastgood.NotFound(f"update {number} does not cover space {space!r}")
        try:
            return await ask(store, number)
        except lastgood.Conflict:
            ended = await store.updates.get(number)
            if ended.state == "open":
                raise
            raise lastgood.Conflict(f"update {number} ({ended.label}) {_fate(ended)}") from None

    return client.run(work)


async def _confirm(store: lastgood.Store, number: int) -> lastgood.Update:
    """Confirms an update, but not that of a release: it would stay at its present share, and no check would run any
    more."""
    found = await store.updates.get(number)
    if found.state == "open" and (service := _released(found)) is not None:
        raise lastgood.Conflict(
            f"update {number} belongs to a release and is confirmed after its last step; use `lastgood route resume "
            f"{service}` to resume it if paused, or `lastgood route rollback {service}` to roll it back"
        )
    return await store.updates.confirm(number)


async def _newest(store: lastgood.Store, label: str) -> lastgood.Update:
    found = [one for one in await store.updates.list(limit=LIST_MAX) if one.label == label]
    if not found:
        raise lastgood.NotFound(f"there is no update {label!r}, or it ended long ago")
    return found[0]


async def _open_one(store: lastgood.Store, word: str) -> int:
    """Returns the open update over the space with that name, else the one with that label."""
    over: list[lastgood.Update] = []
    if is_space_name(word):
        with suppress(lastgood.NotFound, lastgood.Forbidden):  # a label is none of a limited token's spaces
            over = await store.updates.list(space=word, limit=1)
    recent = await store.updates.list(limit=LIST_MAX)
    labelled = [one for one in recent if one.label == word]
    found = [one for one in over if one.state == "open"] or [one for one in labelled if one.state == "open"]
    found = found or await _made_during(store, word, recent)
    if not found:
        raise lastgood.NotFound(f"no update is open for space {word!r} or with that label{_last(over or labelled)}")
    if len(found) > 1:
        raise lastgood.Conflict(f"{len(found)} open updates have the label {word!r}; specify one by ID")
    return found[0].id


async def _made_during(store: lastgood.Store, name: str, updates: list[lastgood.Update]) -> list[lastgood.Update]:
    """Returns the open update over a prefix during which that space was made, if any. The space does not list it."""
    above = [one for one in updates if one.state == "open" and one.prefix is not UNSET and name.startswith(one.prefix)]
    if above and is_space_name(name):
        with suppress(lastgood.NotFound):
            if (await store.space_info(name)).state == "updating":
                return above
    return []


async def tell_on_trial(
    store: lastgood.Store,
    spaces: Sequence[str],
    prefix: str | None = None,
    tell: Callable[[str], object] = aside,
) -> None:
    """Warns if one of the spaces is in an open update: a copy made now keeps what the update wrote, even if that is
    rolled back."""
    for one in await store.updates.list(limit=LIST_MAX):
        named = [part.space for part in one.spaces]
        if one.prefix is not UNSET:
            over = any(space.startswith(one.prefix) for space in spaces)
            over |= prefix is not None and (prefix.startswith(one.prefix) or one.prefix.startswith(prefix))
        else:
            over = any(space in spaces or (prefix is not None and space.startswith(prefix)) for space in named)
        if over and one.state == "open":
            before = f"{spaces[0] if spaces else 'SPACE'}@update:{one.label}"
            tell(
                f"update {one.label!r} is open: this copy keeps the update's writes even if it is rolled back; use "
                f"{before} to exclude them"
            )


def _last(newest: list[lastgood.Update]) -> str:
    """Says how the newest update ended, which was most likely meant."""
    return f"; the last one, {newest[0].id} ({newest[0].label}), {_fate(newest[0])}" if newest else ""


def _fate(one: lastgood.Update) -> str:
    """Says how an update ended, and how to roll back: a user who confirms too late must know whether it was rolled
    back."""
    if one.state == "confirmed":
        service = _released(one)
        back = f"rollback --update {one.id}" if service is None else f"route rollback {service} --spaces"
        return f"was confirmed at {moment(one.ended)}: `lastgood {back}` rolls it back"
    undo = _undo(one)
    again = f": `{undo[0]}` restores its writes" if len(undo) == 1 else ""
    return f"is {one.state}, its spaces rolled back at {moment(one.ended)}{again}"


def _undo(one: lastgood.Update) -> list[str]:
    """Returns the commands that undo the rollback of an update; none for a release, which is started again."""
    if one.state not in ("aborted", "expired") or one.ended is None or _released(one) is not None:
        return []
    if one.prefix is not UNSET:
        before = time_text(datetime.fromisoformat(one.ended) - timedelta(milliseconds=1))
        return [f"lastgood rollback --prefix {shell_word(one.prefix)} {before}"]
    return [f"lastgood rollback {part.space} {part.rollback.left_snapshot}" for part in one.spaces if part.rollback]


def _released(one: lastgood.Update) -> str | None:
    """Returns the service whose release the update is, None if it is no release."""
    return (one.keys or "").split("/")[1] if one.holder and (one.keys or "").startswith(ROUTES) else None


def _named(which: tuple[str, ...]) -> tuple[str | None, int | None]:
    """Parses `ID` or `SPACE ID` into space and id. Both are None for another single word. Raises UsageError."""
    *first, last = which
    number = int(last) if last.isascii() and last.isdigit() and 0 < int(last) <= LVC_MAX else None
    if len(which) > 2 or (first and number is None):
        raise click.UsageError("specify an update by ID, LABEL, SPACE, or SPACE and ID")
    return SPACE.convert(first[0], None, None) if first else None, number


def _show(out: Output, one: lastgood.Update) -> None:
    out.show(one, "update=id label state opened deadline ended reason")
    if one.prefix is not UNSET:
        numbers = [one.count or len(one.spaces), one.touched or 0, one.made or 0]
        out.facts([("prefix", one.prefix), *zip(["spaces", "changed", "made since"], numbers, strict=True)])
    rows = []
    for part in one.spaces:
        back = part.rollback
        turned = (None, None, None) if back is None else (back.epoch, back.left_snapshot, back.pages_reverted)
        rows.append((part.space, part.snapshot, *turned))
    if rows:
        out.table(["space", "snapshot", "epoch", "left snapshot", "pages reverted"], rows)
    _print_undo(out, one)


def _print_change(out: Output, changed: lastgood.Update) -> None:
    spaces = changed.space or counted(changed.count or len(changed.spaces), "space")
    outcome = f"{changed.state}; {spaces} rolled back"
    if changed.state == "open":
        outcome = f"opened for {spaces}; it rolls back unless it is confirmed by {rough_time(changed.deadline)}"
    elif changed.state == "confirmed":
        outcome = f"confirmed for {spaces}"
    out.result(changed, f"update {changed.id} ({changed.label}) {outcome}", lambda: _show(out, changed))
    if out.terminal:
        _print_undo(out, changed)


def _print_undo(out: Output, ended: lastgood.Update) -> None:
    undo = _undo(ended)
    if out.terminal and len(undo) > SNAPSHOTS_NAMED:
        out.say(f"undo it: {undo[0]}")
        out.say(f"for the other spaces, use LEFT SNAPSHOT from `lastgood update show {ended.id}`")
    elif undo:
        more = ", and each other space to its left snapshot" if len(undo) > SNAPSHOTS_NAMED else ""
        out.say(f"undo it: {'; '.join(undo[:SNAPSHOTS_NAMED])}{more}")

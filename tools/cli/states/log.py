"""`lastgood log`: shows the history of a state or a field, and follows its new versions."""

from __future__ import annotations

import asyncio
import re
from contextlib import suppress
from typing import Final

import click
import msgspec

import lastgood
from lastgood.answers import FieldChange, FieldLog, FieldValue, SpaceVersion
from lastgood.connection.calls import LISTING_LIMIT_MAX
from lastgood.memento import exact
from lastgood.names import to_json_pointer
from lastgood.requests import LogState
from lastgood.watch.versions import RETRY_DELAY_S
from lastgood_server.tools.cli.argument_types import SPACE_AT, Integer
from lastgood_server.tools.cli.client import Client, client_options
from lastgood_server.tools.cli.output import (
    Output,
    format_author,
    format_moment,
    print_to_stderr,
    shell_quote,
    truncate_text,
    warn,
)
from lastgood_server.tools.cli.states.state import change_text, fetch_diff, moment_hint, short_json

LOGGED_FIELDS_MAX: Final = 20  # for each save
_SDK_TX_ID: Final = re.compile("[0-9a-f]{16}-[0-9]+")  # the ID that the SDK generates for a save
_DEFAULT_TX_ID: Final = re.compile("[0-9]+-[0-9]+")  # the ID of a transaction that its program did not name


@click.command(
    epilog="\b\nExample:\n  lastgood log room-17 players/ann/gold --limit 10\n"
    "  lastgood log room-17@14:05 players/ann/gold\n  lastgood log shop.db accounts/17/balance\n"
    "  lastgood log room-17 --follow"
)
@click.argument("space", metavar="SPACE[@MOMENT]", type=SPACE_AT)
@click.argument("path", default="")
@click.option("--limit", type=Integer(1), default=None, help="Maximum number of entries to show, newest first.")
@click.option("-f", "--follow", is_flag=True, help="Print each new version until Ctrl-C, oldest first.")
@client_options
def log(client: Client, space: tuple[str, str | None], path: str, limit: int | None, follow: bool) -> None:
    """Show the history of a field (such as players/ann/gold) with times and versions, newest first.

    Without PATH, a terminal shows the fields that each save changed.

    In a SQLite database, the path names a row (accounts/17: table and primary key, or rowid) or one of its columns
    (accounts/17/balance).

    If MOMENT is given, the list starts there. The oldest known value has no time, because it may predate the retained
    history.

    With --follow, only new versions are shown, preceded by as many recent entries as --limit specifies.
    """
    name, start_moment = space
    if follow:
        if start_moment is not None:
            raise click.UsageError("--follow starts at the current version, and cannot be combined with a MOMENT")
        with suppress(KeyboardInterrupt):
            client.run(
                lambda store: _Follower(client.out, store, name, path).run(recent_count=limit or 0),
                status_message=f"following {name}; Ctrl-C stops",
            )
        return

    async def print_log(store: lastgood.Store) -> None:
        shows_differences = client.out.terminal and not to_json_pointer(path)
        values_max = limit + 1 if limit and shows_differences else limit  # the last save needs the state before it
        newer: FieldValue | None = None
        count = 0
        has_value = False
        handle = await store.space(name)
        async for entry in handle._log(path, start_moment, values_max, exact.decoder(FieldLog)):
            if not shows_differences:
                client.out.line(entry, _log_line(client.out, entry, short_json(entry.value)))
            elif newer is not None:
                await _print_save(client.out, store, name, entry, newer)
            newer = entry
            count += 1
            has_value |= entry.value is not msgspec.UNSET
        if not has_value and start_moment is None and path.startswith("@"):
            warn(moment_hint(name, path))
        if newer is None:
            client.out.say(f"no history was found for {path or 'a state'}")
        elif shows_differences and count != values_max:
            client.out.say(_log_line(client.out, newer))
            client.out.say(f"  oldest state: {truncate_text(short_json(newer.value), 60)}")

    client.run(print_log)


def _log_line(out: Output, entry: FieldValue, value: str = "") -> str:
    version = f"{format_moment(entry.at) or 'before':<23}  {out.version(entry.lvc)}"
    shows_tx_id = entry.tx_id and not _DEFAULT_TX_ID.fullmatch(entry.tx_id)
    if out.terminal and _SDK_TX_ID.fullmatch(entry.tx_id or ""):  # The line has to fit into 80 columns.
        shows_tx_id = False
    version_width = 36 if out.terminal and value else 37
    columns = [version.ljust(version_width)]
    if value:
        columns.append(value)
    if shows_tx_id:
        columns.append(f"({entry.tx_id})")
    if author_name := format_author(entry):
        columns.append(f"by {author_name}")
    return "  ".join(columns)


async def _print_save(out: Output, store: lastgood.Store, space: str, older: FieldValue, newer: FieldValue) -> None:
    """Prints an entry of `log` with the fields in which it differs from the previous entry."""
    moments = f"lvc:{older.lvc}", f"lvc:{newer.lvc}"
    if older.value is msgspec.UNSET or newer.value is msgspec.UNSET:  # empty, or not a saved state
        changes = [FieldChange("", older.value, newer.value)]
    else:
        changes = (await fetch_diff(store, space, *moments)).changes
    out.say(_log_line(out, newer))
    for change in changes[:LOGGED_FIELDS_MAX]:
        out.say(f"  {change_text(change)}")
    if len(changes) > LOGGED_FIELDS_MAX:
        out.say(
            f"  … more fields: lastgood diff {shell_quote(space)} {out.version(older.lvc)} {out.version(newer.lvc)}"
        )


class _Follower:
    """Prints the new versions of a space, oldest first.

    A watch reports only the newest version, so those before it are read from the history.
    """

    def __init__(self, out: Output, store: lastgood.Store, name: str, path: str) -> None:
        self._out = out
        self._store = store
        self._name = name
        self._path = to_json_pointer(path)
        self._uid = 0
        self._printed_lvc = 0
        self._previous = FieldValue(0, None)  # the entry with which the next one is compared

    async def run(self, recent_count: int) -> None:
        """Prints up to `recent_count` existing entries, and then the new ones until it is cancelled."""
        handle = await self._store.space(self._name)
        info = await handle.info()
        self._uid = info.uid
        entry_count = recent_count if self._path else recent_count + 1  # a save is compared with the state before it
        recent = handle._log(self._path, f"lvc:{info.lvc}", entry_count, exact.decoder(FieldLog))
        entries = [entry async for entry in recent]
        if len(entries) > recent_count:
            self._previous = entries[recent_count]
        await self._print(entries[:recent_count])
        self._printed_lvc = info.lvc
        async for version in handle.watch():
            if version.state == "deleted":
                print_to_stderr(f"{self._name} was deleted; waiting for a space of that name")
                continue
            if version.uid != self._uid:
                self._uid = version.uid
                self._printed_lvc = 0
                self._previous = FieldValue(0, None)
            while self._printed_lvc < version.lvc and not await self._try_print_up_to(version):
                await asyncio.sleep(RETRY_DELAY_S)

    async def _try_print_up_to(self, version: SpaceVersion) -> bool:
        """Returns False if the cluster is temporarily unavailable."""
        try:
            await self._print(await self._fetch_new_entries(version.lvc))
        except (lastgood.Unavailable, lastgood.NoAnswer):
            return False
        except (lastgood.NotFound, lastgood.OutsideWindow) as error:
            warn(f"cannot show the changes up to {self._out.version_in_prose(version.lvc)}: {error.detail}")
            self._previous = FieldValue(version.lvc, None)
        except lastgood.Refused as error:
            if not error.retryable:
                raise
            return False
        self._printed_lvc = version.lvc
        return True

    async def _fetch_new_entries(self, newest_lvc: int) -> list[FieldValue]:
        cluster = await self._store.home(self._name)
        request = LogState(
            space=self._name,
            path=self._path,
            from_=f"lvc:{newest_lvc}",
            after=self._printed_lvc,
            limit=LISTING_LIMIT_MAX,
        )
        entries: list[FieldValue] = []
        while True:
            page = exact.decoder(FieldLog)((await cluster.door.ask(request)).body)
            entries += page.values
            if page.next is None:
                return entries
            request = msgspec.structs.replace(request, from_=f"lvc:{page.next}", anchor=page.anchor)

    async def _print(self, newest_first: list[FieldValue]) -> None:
        for entry in reversed(newest_first):
            if self._out.terminal and not self._path:
                await _print_save(self._out, self._store, self._name, self._previous, entry)
            else:
                self._out.line(entry, _log_line(self._out, entry, short_json(entry.value)))
            self._previous = entry
            self._printed_lvc = entry.lvc

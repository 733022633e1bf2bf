"""`lastgood wal`: lists the before-images in the undo log of a space."""

from __future__ import annotations

import sys
from collections import deque
from collections.abc import AsyncIterator
from contextlib import suppress
from typing import Final

import click
import msgspec

import lastgood
from lastgood.memento.placing import has_state_magic
from lastgood.repair.outcome import Leave
from lastgood.repair.saved import SavedState
from lastgood_server.tools.cli.argument_types import NON_NEGATIVE, SPACE, Integer
from lastgood_server.tools.cli.client import Client, client_options
from lastgood_server.tools.cli.output import Cell, Output, format_count, format_moment, omit_today, size_text

QUOTED_CHARS_MAX: Final = 22  # so that the table fits into 80 columns
UTF8_CHAR_BYTES_MAX: Final = 4
DECODED_BYTES_MAX: Final = 4_096  # a save replaces a larger state only in part
PART_OF_STATE: Final = "part of a saved state"
_SHORT_ESCAPES: Final = {'"': '\\"', "\\": "\\\\", "\n": "\\n", "\r": "\\r", "\t": "\\t"}


@click.command(epilog="\b\nExample:\n  lastgood wal room-17 --tail 20\n  lastgood wal room-17 --json | head -1")
@click.argument("space", type=SPACE)
@click.option("--from-seq", type=NON_NEGATIVE, default=0, help="Begin with this log_seq.")
@click.option("--from-lvc", type=NON_NEGATIVE, default=0, help="Begin with the change that created this version.")
@click.option("--limit", type=Integer(1), default=None, help="Maximum number of records to show.")
@click.option("--tail", type=Integer(1), default=None, help="Show only the newest N records.")
@client_options
def wal(client: Client, space: str, from_seq: int, from_lvc: int, limit: int | None, tail: int | None) -> None:
    """Show the undo log of a space, oldest first.

    A terminal shows the beginning of the bytes that each write replaced. --json has all of them.
    """
    if from_seq and from_lvc:
        raise click.UsageError("--from-seq and --from-lvc are mutually exclusive")
    if tail and (from_seq or from_lvc or limit):
        raise click.UsageError("--tail cannot be combined with --from-seq, --from-lvc or --limit")

    async def read_records(handle: lastgood.Space) -> list[tuple[lastgood.WalRecord, str]]:
        records = _newest_records(handle, tail) if tail else handle.wal(from_seq, limit=limit, from_lvc=from_lvc)
        described_records = []
        async for record in records:
            if client.out.as_json:
                client.out.line(record, "")
            else:  # The before-images can be large, so only their descriptions are kept.
                described_records.append((msgspec.structs.replace(record, before=None), _describe_replaced(record)))
        return described_records

    described_records = client.run_on_space(space, read_records)
    if client.out.terminal:
        _print_terminal_table(client.out, space, described_records)
    elif not client.out.as_json:
        columns = "seq=log_seq kind lvc epoch offset length tx=tx_id at by program address"
        client.out.show([record for record, _ in described_records], columns, length=size_text)


async def _newest_records(handle: lastgood.Space, count: int) -> AsyncIterator[lastgood.WalRecord]:
    """Yields the last `count` records, oldest first. It ends even if the space is being written continuously."""
    newest_lvc = (await handle.info()).lvc
    from_seq = 0  # If the newest version has no record, the whole log is read.
    with suppress(lastgood.Gone):
        async for record in handle.wal(from_lvc=newest_lvc, limit=1):
            from_seq = max(0, record.log_seq - count + 1)
    records: deque[lastgood.WalRecord] = deque(maxlen=min(count, sys.maxsize))
    async for record in handle.wal(from_seq):
        if record.lvc > newest_lvc and len(records) == count:
            break
        records.append(record)
    for record in records:
        yield record


def _print_terminal_table(out: Output, space: str, described_records: list[tuple[lastgood.WalRecord, str]]) -> None:
    if not described_records:
        out.say("no records in the undo log")
        return
    rows: list[list[Cell]] = []
    for record, replaced in described_records:
        offset, length = (record.offset, size_text(record.length)) if record.kind == "write" else (None, None)
        time = omit_today(format_moment(record.at))
        author = " ".join(filter(None, [record.program, record.by and f"({record.by})"]))
        rows.append([record.lvc, offset, length, replaced, time, author or None])
    out.table(["version", "offset", "length", "before", "at", "by"], rows)
    if any(replaced == PART_OF_STATE for _, replaced in described_records):
        out.say(f"to see the values that each save changed: lastgood log {space}")


def _describe_replaced(record: lastgood.WalRecord) -> str:
    if record.kind == "rollback":
        return f"rollback to version {record.to_lvc}"
    if record.kind == "size" and record.size_before == record.offset:
        return f"size set to {record.offset or 0:,}"  # a write of the same version may already have extended it
    if record.kind == "size":
        return f"size {record.size_before or 0:,} → {record.offset or 0:,}"
    if not record.before:
        return "nothing (appended)"
    if not record.before.strip(b"\0"):
        return format_count(len(record.before), "zero byte")
    if record.offset == 0 and has_state_magic(record.before):
        return describe_state(record.before)
    return quote_bytes(record.before)


def describe_state(content: bytes) -> str:
    """Returns the beginning of a saved state as JSON, because its bytes begin with a header that says nothing."""
    if len(content) <= DECODED_BYTES_MAX:
        with suppress(Leave, RecursionError):
            characters = SavedState(content).json.decode()
            text = "".join(character if character.isprintable() else _escape(character) for character in characters)
            return text if len(text) <= QUOTED_CHARS_MAX + 2 else f"{text[: QUOTED_CHARS_MAX + 2]}…"
    return PART_OF_STATE


def quote_bytes(data: bytes) -> str:
    r"""Quotes bytes as UTF-8 text, and escapes whatever is not printable. An ellipsis follows if they were shortened.

    >>> print(quote_bytes(b"door=shut\n\xff"))
    "door=shut\n\xff"
    """
    quoted = ""
    # One more character than can be shown is decoded, so that none of the visible ones is cut in half.
    for character in data[: UTF8_CHAR_BYTES_MAX * (QUOTED_CHARS_MAX + 1)].decode(errors="surrogateescape"):
        escaped = _escape(character)
        if len(quoted) + len(escaped) > QUOTED_CHARS_MAX:
            return f'"{quoted}"…'
        quoted += escaped
    return f'"{quoted}"'


def _escape(character: str) -> str:
    if character in _SHORT_ESCAPES:
        return _SHORT_ESCAPES[character]
    if character.isprintable():
        return character
    return "".join(f"\\x{byte:02x}" for byte in character.encode(errors="surrogateescape"))

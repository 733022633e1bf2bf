"""`lastgood skip`: lets nodes go on that have halted at a log entry."""

from __future__ import annotations

import asyncio
import time
from typing import Final

import click
import msgspec

import lastgood
from lastgood import answers, requests
from lastgood_server.cluster.storage.skips import read_halt
from lastgood_server.tools.cli.client import Client, Failure, failure, make_client, raw_client_options
from lastgood_server.tools.cli.members import MEMBER
from lastgood_server.tools.cli.output import announced, shell_word
from lastgood_server.tools.cli.refs import Integer
from lastgood_server.tools.local import LocalCluster, LocalClusterError
from lastgood_server.tools.localfiles import last_folder
from lastgood_server.wal.disk import RealDisk

AGAIN_S: Final = 0.2


@click.command(epilog="\b\nExample:\n  lastgood skip 1234 --dry-run\n  lastgood skip 1234")
@click.argument("entry", type=Integer(1, 2**63 - 1))
@click.option(
    "--copy", is_flag=True, help="Keep the entry, and send halted nodes a snapshot from a node that has applied it."
)
@click.option(
    "--without",
    multiple=True,
    metavar="ID",
    type=MEMBER,
    help="Proceed even though this member may have applied the entry. "
    "If it has acknowledged the entry's writes, skipping loses them.",
)
@click.option("--all-updates", is_flag=True, help="End every open update without a rollback.")
@click.option("--dry-run", is_flag=True, help="Only show what would happen.")
@raw_client_options
def skip(
    entry: int,
    copy: bool,
    without: tuple[str, ...],
    all_updates: bool,
    dry_run: bool,
    endpoints: str | None,
    token_file: str | None,
    cacert: str | None,
    timeout_s: float,
    as_json: bool,
) -> None:
    """Skip a log entry that cannot be applied, so that nodes can resume. Its requests fail with `skipped`.

    Restart the halted nodes first; nodes of a local cluster are restarted automatically. The command waits up to
    --timeout for them, and fails if any member has applied the entry. It is safe to run twice.
    """
    if copy and all_updates:
        raise click.UsageError("--copy cannot be combined with --all-updates")
    client = make_client(endpoints, token_file, cacert, timeout_s, as_json)
    asked = requests.SkipEntry(entry=entry, copy=copy, without=[*without], all_updates=all_updates, dry_run=dry_run)
    try:
        with announced(f"waiting for the nodes that have halted at entry {entry}"):
            done = asyncio.run(_skip(client, asked))
    except (lastgood.LastgoodError, LocalClusterError, OSError) as error:
        raise failure(error) from None

    def human() -> None:
        for line in _lines(done, dry_run):
            client.out.say(line)

    client.out.document(done, human)


async def _skip(client: Client, asked: requests.SkipEntry) -> answers.SkippedEntry:
    """Repeats the request while nodes start or are on their way to the entry."""
    deadline = time.monotonic() + client.timeout_s
    while True:
        starting = _start_halted(asked.entry) if client.local else []
        try:
            if (
                asked.without
                and not asked.copy
                and (await _ask(client, msgspec.structs.replace(asked, dry_run=True))).action == "skip"
            ):
                await _require_unapplied(client, asked.entry)
            done = await _ask(client, asked)
            if set(starting) <= set(done.halted) or done.action == "skip":
                return done
        except (lastgood.Conflict, lastgood.Unavailable, lastgood.NoLeader) as error:
            final = isinstance(error, lastgood.Conflict) and not error.extra.get("soon")
            if final or time.monotonic() > deadline:
                raise
        if time.monotonic() > deadline:
            raise Failure(f"not all halted nodes resumed within {client.timeout_s:g} s; see `lastgood status`")
        await asyncio.sleep(AGAIN_S)


async def _ask(client: Client, asked: requests.SkipEntry) -> answers.SkippedEntry:
    """Asks the first node that answers and knows the request."""
    errors: list[lastgood.LastgoodError] = []
    for endpoint in client.endpoints:
        try:
            async with client.connect([endpoint]) as store:
                done: answers.SkippedEntry = await store.stream.ask(asked)
                return done
        except (lastgood.Unavailable, lastgood.NoAnswer) as error:
            errors.append(error)
        except lastgood.NotFound:
            errors.append(lastgood.Unavailable(f"{endpoint} runs a release before 0.6.0"))
    raise lastgood.Unavailable(f"{'; '.join(map(str, errors))}. Start the halted nodes, with 0.6.0 or later")


async def _require_unapplied(client: Client, entry: int) -> None:
    """Asks every endpoint, because a member that the halted ones can't reach may still answer this command."""
    for endpoint in client.endpoints:
        try:
            async with client.connect([endpoint]) as store:
                applied = (await store.cluster()).applied_index
        except (lastgood.Unavailable, lastgood.NoAnswer):
            continue
        if applied >= entry:
            raise Failure(
                f"{endpoint} has applied entry {entry}, so a skip could lose an acknowledged write. Make sure that "
                f"the halted nodes can reach that node, then run `lastgood skip {entry} --copy`",
                code="conflict",
            )


def _start_halted(entry: int) -> list[str]:
    """Starts the nodes of the local cluster that have halted at that entry. Returns all that are halted there."""
    folder = last_folder()
    if folder is None:
        return []
    cluster = LocalCluster(folder)
    halted = [node.id for node in cluster.nodes if read_halt(RealDisk(), node.data).entry == entry]
    cluster.start(halted)
    return halted


def _lines(done: answers.SkippedEntry, dry_run: bool) -> list[str]:
    entry, halted = done.entry, ", ".join(done.halted)
    if done.action == "none":
        return [f"entry {entry} is applied, and no running member has halted there"]
    if done.action == "copy":
        verb = "would copy" if dry_run else "copying"
        return [f"{halted}: {verb} a state that has entry {entry}; `lastgood status` shows the progress"]
    more = f" and {done.operations - len(done.named)} more" if done.operations > len(done.named) else ""
    tense = "was" if done.action == "skipped_before" else "would be" if dry_run else "is"
    lines = [f"entry {entry} {tense} skipped" + (f": {', '.join(done.named)}{more}" if done.named else "")]
    return lines + [
        f"update {update.id} ({shell_word(update.label)}) {tense} NOT rolled back: it ends as confirmed, and its "
        f"changes stay. `lastgood update show {update.id}` names its spaces"
        for update in done.not_rolled_back
    ]

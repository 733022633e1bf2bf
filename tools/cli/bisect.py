"""`lastgood bisect`: finds the change that broke a state, with a command that tells good states from bad ones."""

from __future__ import annotations

import subprocess
from asyncio import to_thread
from tempfile import NamedTemporaryFile
from typing import Final

import click

import lastgood
from lastgood import requests
from lastgood.answers import StateDiff
from lastgood.bisecting import Search
from lastgood.memento import exact
from lastgood_server.tools.cli.client import Client, Failure, client_options
from lastgood_server.tools.cli.output import author, moment
from lastgood_server.tools.cli.refs import MOMENT, PROGRAM, SPACE_AT, with_moment
from lastgood_server.tools.cli.state import tell_changes

FILE: Final = "{}"
SKIP: Final = 125
ENDS: Final = 128  # higher exit codes mean a signal, as for `git bisect run`


@click.command(
    epilog="\b\nExample:\n  lastgood bisect room-17 --check 'jq -e .players.ann.gold>=0'\n"
    "  lastgood bisect shop --good 'yesterday 18:00' --check './check_shop {}'"
)
@click.argument("source", metavar="SPACE[@MOMENT]", type=SPACE_AT)
@click.option(
    "--check", "words", metavar="CMD", type=PROGRAM, required=True, help="Command that exits with 0 if a state is good."
)
@click.option(
    "--good", type=MOMENT, default=None, help="A moment when the state was good.  [default: the oldest retained]"
)
@click.option("--bad", type=MOMENT, default=None, help="A moment when the state was bad.  [default: now]")
@client_options
def bisect(client: Client, source: tuple[str, str | None], words: list[str], good: str | None, bad: str | None) -> None:
    """Find the change that broke a state by binary search through its history.

    CMD runs without a shell. Its standard input is the state as JSON, or the raw bytes of other content such as a
    SQLite database. {} in CMD is replaced with the name of a file that has the same content. Exit status 0 means good,
    125 means the state cannot be tested, and any other status up to 127 means bad.

    SPACE@MOMENT searches the history up to that moment, like --bad.
    """
    space, bad = with_moment(source, bad)

    async def work(store: lastgood.Store) -> lastgood.Bisected:
        room = await store.space(space)

        async def judge(lvc: int) -> bool | None:
            at = f"lvc:{lvc}"
            try:
                content = (await room.store.door.ask(requests.GetState(space=space, at=at))).body
            except lastgood.UnsupportedMediaType:
                content = await room.read(at=at)
            except lastgood.NotFound:
                return None  # nothing was saved yet
            verdict = await to_thread(_check, words, content)
            client.out.say(f"{at} {'cannot be checked' if verdict is None else 'is good' if verdict else 'is bad'}")
            return verdict

        try:
            return await Search(room, judge, exact.decoder(StateDiff)).run(good, bad)
        except ValueError as error:
            raise Failure(str(error)) from None

    found = client.run(work, doing="checking states")
    made = f"lvc:{found.bad}" + (f" of {moment(found.at)}" if found.at else "")
    if found.good is None:
        raise Failure(f"the oldest state that can be checked, {made}, is already bad", bad=found.bad)

    def human() -> None:
        client.out.say(f"the first bad state is {made}{f', by {who}' if (who := author(found)) else ''}")
        if found.changes:
            tell_changes(client.out, found.changes, more=found.more)
        else:
            client.out.say(f"compare with the current state: lastgood sql {space}@lvc:{found.good} --diff")
        if found.bad - (found.good or 0) > 1:
            client.out.say(f"no testable state is retained between lvc:{found.good} and lvc:{found.bad}")
        client.out.say(f"roll back: lastgood rollback {space} lvc:{found.good}")

    client.out.document(found, human)


def _check(words: list[str], content: bytes) -> bool | None:
    """Runs the command on a state. Raises Failure if it was ended by a signal."""
    with NamedTemporaryFile(prefix="lastgood-") as file:
        if any(FILE in word for word in words):
            file.write(content)
            file.flush()
        command = [word.replace(FILE, file.name) for word in words]
        status = subprocess.run(command, input=content, stdout=subprocess.DEVNULL, check=False).returncode
    if not 0 <= status < ENDS:
        raise Failure(
            f"{words[0]} was terminated by a signal (exit status {status}), so this state could not be checked"
        )
    return None if status == SKIP else status == 0

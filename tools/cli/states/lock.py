"""`lastgood lock`, `lastgood locks` and `lastgood unlock`."""

import asyncio
import os
from typing import Final

import click

import lastgood
from lastgood_server.tools.cli.argument_types import SPACE, Duration
from lastgood_server.tools.cli.client import Client, Failure, client_options, to_failure
from lastgood_server.tools.cli.output import format_author
from lastgood_server.tools.cli.states.process_group import CannotStart, run_in_process_group

EXIT_LOCK_HELD: Final = 75
EXIT_LOCK_LOST: Final = 76


@click.command(epilog="\b\nExample:\n  lastgood lock nightly --wait 1m -- ./report.sh --full")
@click.argument("name", type=SPACE)
@click.argument("command", metavar="-- COMMAND...", nargs=-1, required=True)
@click.option("--wait", "wait_s", type=Duration(), default="0s", show_default=True, help="Wait this long for the lock.")
@click.option(
    "--holder",
    "holder_s",
    type=Duration(0.5, 3600),
    default="10s",
    show_default=True,
    help="Free the lock this long after this process dies.",
)
@client_options
def lock(client: Client, name: str, command: tuple[str, ...], wait_s: float, holder_s: float) -> None:
    """Run a command while holding a lock.

    The command gets the token in LASTGOOD_LOCK_TOKEN, and receives signals such as SIGTERM. It is killed, with its
    process group and descendants, when it exits, when the lock is lost, or when this process dies.
    Ctrl-Z is ignored.

    Exits with the command's status, 75 if the lock is held, 76 if it was lost, or 126 or 127 if the command cannot run.
    """

    async def run_while_locked() -> int:
        async with client.connect() as store:
            cluster = await client.select_cluster(store)
            async with cluster.lock(name, timeout=wait_s, holder_s=holder_s) as held:
                return await run_in_process_group(command, os.environ | {"LASTGOOD_LOCK_TOKEN": str(held.token)})

    try:
        status = asyncio.run(run_while_locked())  # `client.run` would print a status line into the command's output
    except lastgood.Locked as error:
        raise Failure(error.detail, exit_code=EXIT_LOCK_HELD, code=error.code) from None
    except lastgood.LockLost as error:
        raise Failure(str(error), exit_code=EXIT_LOCK_LOST, code="lock_lost") from None
    except CannotStart as error:
        raise Failure(str(error), exit_code=error.status, code="os_error") from None
    except (lastgood.LastgoodError, OSError) as error:
        raise to_failure(error, local=client.local) from None
    click.get_current_context().exit(status)


@click.command(epilog="\b\nExample:\n  lastgood locks match:")
@click.argument("prefix", default="")
@client_options
def locks(client: Client, prefix: str) -> None:
    """List the locks whose names start with PREFIX, with their holders."""

    async def list_locks(store: lastgood.Store) -> list[lastgood.LockInfo]:
        return await store.locks(prefix)

    held_locks = client.run(list_locks)

    def print_text() -> None:
        if not held_locks:
            client.out.say(f"no locks are held{f' under {prefix!r}' if prefix else ''}")
            return
        rows = [[held.name, format_author(held), client.out.table_time(held.since)] for held in held_locks]
        client.out.table(["lock", "holder", "since"], rows)

    client.out.document(held_locks, print_text)


@click.command(epilog="\b\nExample:\n  lastgood unlock match:17")
@click.argument("name", type=SPACE)
@client_options
def unlock(client: Client, name: str) -> None:
    """Break a lock. It is free at once, and a running holder is told within a second."""
    if not client.run(lambda store: store.unlock(name)):
        raise Failure(f"the lock {name!r} is not held; see `lastgood locks`", code="not_locked")
    client.out.line({"unlocked": name}, f"broke the lock {name}")

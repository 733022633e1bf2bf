"""The `lastgood demo` command. It prints its introduction before importing the demo, which takes a second."""

from pathlib import Path
from typing import Final

import click

from lastgood_server.chaos.signals import exit_on_sigterm
from lastgood_server.tools.cli.output import status_printer

EXAMPLE: Final = "\b\nExample:\n  lastgood demo\n  lastgood demo --input save.db --keep"
WELCOME: Final = """\
lastgood replicates the state of a live service, and restores the last good
state when an update corrupts it. In this demo, the service is a game room.
Three nodes run on this machine, and each stores a full copy of the room.

The demo takes about half a minute. Each "ok" line is a check that has passed."""


@click.command("demo", epilog=EXAMPLE, context_settings={"help_option_names": ["-h", "--help"]})
@click.option(
    "--input",
    "source",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    help="Also store, damage and roll back a copy of this file.",
)
@click.option("--keep", is_flag=True, help="Leave the cluster running, with an incident to investigate.")
@click.option("--json", "as_json", is_flag=True, help="Print only JSON on stdout.")
def demo(source: Path | None, keep: bool, as_json: bool) -> None:
    """Show what lastgood does, with a game room on three temporary nodes.

    The demo shows incremental and full snapshots, a good update, a bad update with its rollback, a repair, a node crash
    and a network partition, and checks the result of each step. It takes up to 90 seconds.

    After --keep, other commands use the demo's cluster until it is stopped, unless they already use a running local
    cluster.
    """
    exit_on_sigterm()
    say = status_printer(as_json=as_json)
    say(WELCOME)
    from lastgood_server.chaos.demo.story import run_demo

    raise SystemExit(0 if run_demo(source, keep=keep, as_json=as_json, say=say) else 1)

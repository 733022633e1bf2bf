"""`lastgood token new`: makes a token, and the line that registers it at the nodes."""

from __future__ import annotations

from pathlib import Path

import click

from lastgood_server.cluster.security.tokens import ROLES, Prefixes, new_token, token_line
from lastgood_server.tools.cli.client import Failure, json_option, wrong_usage
from lastgood_server.tools.cli.output import Output
from lastgood_server.tools.localfiles import write_atomically


@click.group(epilog="\b\nExample:\n  lastgood token new --role write --name game --spaces room-,lobby- --keys game/")
def token() -> None:
    """Create tokens for clients."""


@token.command(epilog="\b\nExample:\n  lastgood token new --role admin --name ops --out ops.token >> tokens")
@click.option("--role", type=click.Choice(list(ROLES)), required=True, help="What its holder may do.")
@click.option("--name", required=True, help="Who holds it; for people who read the file.")
@click.option("--spaces", multiple=True, metavar="PREFIX,…", help="Limit it to the spaces that begin with these.")
@click.option("--keys", multiple=True, metavar="PREFIX,…", help="Limit it to the keys that begin with these.")
@click.option(
    "--out",
    type=click.Path(dir_okay=False, path_type=Path),
    default=None,
    help="Write the token to this new file (0600) instead of showing it.",
)
@json_option
def new(role: str, name: str, spaces: tuple[str, ...], keys: tuple[str, ...], out: Path | None, as_json: bool) -> None:
    """Make a token: print it once, and the line for the token_file of every node.

    The line holds only a digest; the token can't be derived from it. With --out only the line is printed.
    With only one of --spaces and --keys, the token has nothing of the other kind.
    """
    made = new_token()
    limits = Prefixes(spaces, keys).words
    with wrong_usage(ValueError, what=f"{' '.join(limits)}: " if limits else ""):
        line = token_line(made, role, name, limits)
    if out is not None:
        if out.exists():
            raise Failure(f"{out} is there already", code="conflict")
        with wrong_usage(OSError, what=f"--out {out}: "):
            write_atomically(out, made + "\n", mode=0o600)
        document, text = {"token": None, "file": str(out), "line": line}, line
    else:
        document, text = {"token": made, "file": None, "line": line}, f"token  {made}\nline   {line}"
    Output(as_json=as_json).document(document, lambda: click.echo(text))

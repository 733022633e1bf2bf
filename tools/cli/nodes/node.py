"""`lastgood node`: runs one node in the foreground, for containers and service managers."""

import shlex
import sys
import sysconfig
from pathlib import Path
from typing import Final

import click

UNIT_TEMPLATE: Final = Path(__file__).parents[2] / "lastgood.service"
UNIT_CONFIG_PATH: Final = "/etc/lastgood/node.toml"

EXAMPLE = """
\b
Example (node.toml; every setting can also be given as LASTGOOD_<NAME>):
  id = "n1"
  data = "/var/lib/lastgood"
  http_listen = "127.0.0.1:7801"
  raft_listen = "127.0.0.1:7811"
  bulk_listen = "127.0.0.1:7821"
  [[peers]]
  id = "n2"
  raft = "127.0.0.1:7812"
  bulk = "127.0.0.1:7822"
  http = "http://127.0.0.1:7802"

\b
  lastgood node --config node.toml
"""


@click.command("node", epilog=EXAMPLE)
@click.option("--config", "config_path", metavar="FILE", default=None, help="TOML file with the settings of this node.")
@click.option(
    "--systemd-unit",
    "print_unit",
    is_flag=True,
    help=f"Print a systemd unit file and exit. [--config: {UNIT_CONFIG_PATH}]",
)
@click.option("--json", "as_json", is_flag=True, help="Has no effect, because a node always logs JSON lines.")
def node(config_path: str | None, print_unit: bool, as_json: bool) -> None:
    """Run one node in the foreground until SIGTERM or Ctrl-C.

    The exit status is 2 if a setting is invalid, 1 if the node cannot start, and 70 if it stopped to avoid data loss,
    for example after a failed fsync. The last log line gives the reason and what to do before restarting.
    """
    if print_unit:
        executable = Path(sysconfig.get_path("scripts"), "lastgood")
        substitutions = {"@LASTGOOD@": executable, "@CONFIG@": Path(config_path or UNIT_CONFIG_PATH).absolute()}
        text = UNIT_TEMPLATE.read_text()
        for placeholder, path in substitutions.items():
            text = text.replace(placeholder, shlex.quote(str(path)).replace("%", "%%"))
        click.echo(text, nl=False)
        return
    from lastgood_server.cluster.node_main import main

    sys.exit(main(["--config", config_path] if config_path is not None else []))
